openapi: 3.0.3
info:
  title: serfling
  version: 0.3.0
  license: {name: MPL-2.0}
  description: |
    The HTTP API that a serfling agent serves at `http_addr`. Where Consul's agent API has an equivalent endpoint, the path, method
    and fields are the same. Errors are JSON objects with a single `Error` field.

    Under the packaged services without a token, a TCP client that runs neither as root nor as the agent's user gets status 403 for
    `join`, `leave` and `force-leave`, and the outcome `rejected` for a request that would run a `request:` handler.
servers:
  - url: http://127.0.0.1:7374
security:
  - {}
  - key: []
paths:
  /v1/agent/members:
    get:
      summary: List all members, including failed and left members
      description: |
        A restarted agent omits a member from its snapshot until it has news of that member, or has given up and lists it as failed.
      parameters:
        - {name: name, in: query, description: A regular expression that must match the whole name, schema: {type: string, format: re2}}
        - {name: status, in: query, description: "A regular expression that must match the whole status, such as `alive|leaving`", schema: {type: string, format: re2}}
        - {name: tag, in: query, description: "`NAME=REGEXP`, which must match the whole value of the tag. Can be repeated for different tags", schema: {type: array, uniqueItems: true, items: {type: string, pattern: "^[^=]+="}}}
        - {name: index, in: query, description: "Blocking query: wait until the index differs from this `X-Consul-Index` value", schema: {$ref: "#/components/schemas/Index"}}
        - {name: wait, in: query, description: "Maximum time to block. Zero or no value means five minutes, and more than ten minutes means ten", schema: {$ref: "#/components/schemas/Wait"}}
      responses:
        "200":
          description: The members
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Member"}}
        default: {$ref: "#/components/responses/Error"}
  /v1/agent/self:
    get:
      summary: Describe this agent, with its configuration and metrics
      responses:
        "200":
          description: This agent
          content:
            application/json:
              schema:
                type: object
                required: [Config, Member, Coord, Stats]
                properties:
                  Config:
                    type: object
                    description: "The effective configuration by option name, without secrets, plus Consul's `NodeName`, `Version` and `Datacenter`, which is the `dc` tag"
                    required: [ReadOnly]
                    properties:
                      ReadOnly: {type: boolean, description: "Whether the request has the read-only token, in which case the options and the handler commands are omitted"}
                  Member: {$ref: "#/components/schemas/Member"}
                  Coord: {allOf: [{$ref: "#/components/schemas/Coordinate"}], nullable: true}
                  Stats:
                    type: object
                    additionalProperties: {type: object, additionalProperties: {type: string}}
        default: {$ref: "#/components/responses/Error"}
  /v1/agent/metrics:
    get:
      summary: Get metrics as JSON
      parameters:
        - name: format
          in: query
          description: "Use `prometheus` for the Prometheus text format"
          schema: {type: string, enum: [json, prometheus]}
      responses:
        "200":
          description: The metrics
          content:
            application/json:
              schema:
                type: object
                required: [Gauges, Counters, Samples]
                properties:
                  Gauges: {type: array, items: {type: object, required: [Name, Value, Labels]}}
                  Counters: {type: array, items: {type: object, required: [Name, Count, Sum, Labels], properties: {Count: {type: integer}}}}
                  Samples: {type: array, items: {type: object, required: [Name, Count, Sum, Mean], properties: {Count: {type: integer}}}}
            text/plain: {schema: {type: string}}
        default: {$ref: "#/components/responses/Error"}
  /metrics:
    get:
      summary: Get Prometheus metrics. Also served at `metrics_addr`, without authentication
      responses:
        "200":
          description: The metrics
          content: {text/plain: {schema: {type: string}}}
        default: {$ref: "#/components/responses/Error"}
  /livez:
    get:
      summary: Check that the agent is running. Also served at `metrics_addr`
      security: []
      responses:
        "200": {description: The agent is running}
        default: {$ref: "#/components/responses/Error"}
  /readyz:
    get:
      summary: Check that the node has joined its cluster, or is meant to be alone. Also served at `metrics_addr`
      security: []
      responses:
        "200": {description: The node is ready}
        "503":
          description: The node has not joined its cluster yet, or is leaving
          content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/sd/prometheus:
    get:
      summary: List members as scrape targets for Prometheus HTTP service discovery
      description: |
        Each target has the labels `__meta_serf_name`, `__meta_serf_status` and `__meta_serf_tag_NAME`. The members that a restarted agent
        knows only from its snapshot are included, as failed.
      parameters:
        - {name: port, in: query, description: "A port number to use for all members, or the name of a tag that holds each member's port. Members without that tag are omitted. The default is the `port` tag", schema: {type: string}}
        - {name: name, in: query, description: A regular expression that the member's name must match, schema: {type: string, format: re2}}
        - {name: status, in: query, description: "A regular expression that the member's status must match. The default is `alive|leaving|failed`, so that Prometheus reports failed members as down", schema: {type: string, format: re2}}
        - {name: tag, in: query, description: "A tag filter of the form `NAME=REGEX`. Can be repeated for different tags", schema: {type: array, uniqueItems: true, items: {type: string, pattern: "^[^=]+="}}}
        - {name: index, in: query, description: "Blocking query: wait until the index differs from this `X-Consul-Index` value", schema: {$ref: "#/components/schemas/Index"}}
        - {name: wait, in: query, description: "Maximum time to block. Zero or no value means five minutes, and more than ten minutes means ten", schema: {$ref: "#/components/schemas/Wait"}}
      responses:
        "200":
          description: The targets
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [targets, labels]
                  properties:
                    targets: {type: array, items: {type: string}}
                    labels: {type: object, additionalProperties: {type: string}}
        default: {$ref: "#/components/responses/Error"}
  /v1/agent/history:
    get:
      summary: Get samples of selected metrics since the agent started
      responses:
        "200":
          description: Up to 128 samples, oldest first. Each holds the seconds since the agent started and one value for each name in `Keys`
          content:
            application/json:
              schema:
                type: object
                required: [Keys, Samples, Now]
                properties:
                  Keys: {type: array, items: {type: string}}
                  Samples: {type: array, items: {type: array}}
                  Now: {type: array}
        default: {$ref: "#/components/responses/Error"}
  /v1/operator/keyring:
    get:
      summary: Count the nodes that have each encryption key. Only a prefix of each key is shown
      description: Keys with the same prefix are numbered.
      responses:
        "200":
          description: The number of nodes that have each key installed, and that use it as their primary key
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [Keys, PrimaryKeys, NumNodes]
                  properties:
                    Keys: {type: object, additionalProperties: {type: integer}, description: The number of nodes that have each key installed}
                    PrimaryKeys: {type: object, additionalProperties: {type: integer}, description: The number of nodes that use each key as their primary key}
                    NumNodes: {type: integer}
        "409":
          description: This node is still enabling encryption
          content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
        "502":
          description: A node failed to respond, has no keys, or is still enabling encryption. One lost packet can cause this, and a retry is safe
          content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/agent/join/{address}:
    put: &join
      summary: Join a cluster through the node at this address
      parameters:
        - {name: address, in: path, required: true, schema: {type: string, minLength: 1}, example: "127.0.0.1:7946"}
        - {name: replay, in: query, description: Also deliver past events, schema: {$ref: "#/components/schemas/Switch"}}
      responses:
        "200":
          description: The number of nodes contacted
          content:
            application/json:
              schema: {type: object, required: [Joined], properties: {Joined: {type: integer}}}
        "502":
          description: No node responded at this address
          content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
        default: {$ref: "#/components/responses/Error"}
    post: *join
  /v1/agent/leave:
    put: &leave
      summary: Leave the cluster and stop the agent
      responses:
        "200":
          description: The node has left. The response has a body only if no other member has confirmed the node's last user events.
          content: {application/json: {schema: {type: object, properties: {UnconfirmedEvents: {type: integer}}}}}
        default: {$ref: "#/components/responses/Error"}
    post: *leave
  /v1/agent/force-leave/{node}:
    put: &force-leave
      summary: Mark a failed member as left
      parameters:
        - {name: node, in: path, required: true, schema: {type: string, minLength: 1}}
        - {name: prune, in: query, description: Also remove the member from the member list, schema: {$ref: "#/components/schemas/Switch"}}
      responses:
        "200": {description: The change has been broadcast}
        default: {$ref: "#/components/responses/Error"}
    post: *force-leave
  /v1/agent/why/{node}:
    put: &why
      summary: Ask all members why a member has failed
      description: Returns once all serfling members have responded, or the query has timed out. The member list then has the cause too, for the latest 64 such members. Returns 404 and asks nobody if no failed member has this name.
      parameters:
        - {name: node, in: path, required: true, schema: {type: string, minLength: 1}}
      responses:
        "200":
          description: What the members have observed
          content:
            application/json:
              schema:
                type: object
                required: [StatusWhy]
                properties:
                  StatusWhy: {type: string, nullable: true, description: "The result of the latest failed attempt of any member to reach the node, or `null` if none reported one"}
        default: {$ref: "#/components/responses/Error"}
    post: *why
  /v1/agent/tags:
    put: &tags
      summary: Change this node's tags
      requestBody:
        required: true
        description: Tags to set. A `null` value deletes a tag, and omitted tags are unchanged. A tag with two different values is an error
        content:
          application/json:
            schema: {type: object, additionalProperties: {type: string, nullable: true}}
            example: {role: web, old: null}
      responses:
        "200": {description: The change has been broadcast}
        "413":
          description: The encoded tags would exceed 512 bytes
          content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
        default: {$ref: "#/components/responses/Error"}
    post: *tags
  /v1/event/fire/{name}:
    put: &fire
      summary: Broadcast a user event, with the request body as its payload
      description: "Events, queries and requests may have an `Idempotency-Key` header of 1 to 64 bytes. A call with a key that has been sent sends nothing, and gets status 409 while the first call is in progress, and 422 afterward. In both cases, the first call may have run. The agent stores no response, and forgets the oldest keys of completed calls at a limit that follows from its memory budget."
      parameters:
        - {name: name, in: path, required: true, schema: {type: string, minLength: 1}}
        - {name: coalesce, in: query, description: Allow newer events with the same name to replace this event, schema: {$ref: "#/components/schemas/Switch"}}
        - {name: dry-run, in: query, description: Check the event's size and send nothing, schema: {$ref: "#/components/schemas/Switch"}}
      requestBody:
        content: {application/octet-stream: {schema: {type: string, format: binary}}}
      responses:
        "200":
          description: The event as it was sent
          content: {application/json: {schema: {$ref: "#/components/schemas/Event"}}}
        default: {$ref: "#/components/responses/Error"}
    post: *fire
  /v1/event/stream:
    get:
      summary: Stream events until the client disconnects
      description: |
        Server-sent events: `hello` first, then `member-join`, `member-leave`, `member-failed`, `member-update`, `member-reap`, `user` and
        `query`. `At` is the number of seconds since the agent started, and `hello` gives its current value. A `gap` event means that
        the client missed events, and `events-lost` that the agent did. To resume, send the last ID, which may be that of `hello`, in the `Last-Event-ID` header
        or the `lastEventId` parameter. A `progress` event only updates the ID of a stream that matches few events.
      parameters:
        - name: event
          in: query
          description: "Event filters: `*`, `user`, `user:NAME`, `query`, `query:NAME`, or a member event type such as `member-join`"
          schema: {type: array, items: {type: string}}
          example: ["user:deploy", "member-failed"]
        - {name: replay, in: query, description: Start with the buffered events, schema: {$ref: "#/components/schemas/Switch"}}
        - {name: once, in: query, description: Close the stream after the buffered events, schema: {$ref: "#/components/schemas/Switch"}}
        - {name: lastEventId, in: query, description: Resume after this ID unless the header is set, schema: {type: string}}
        - {name: Last-Event-ID, in: header, schema: {type: string}}
      responses:
        "200":
          description: Events
          content: {text/event-stream: {schema: {type: string}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/coordinate/nodes:
    get:
      summary: List the network coordinates of nodes
      parameters:
        - {name: index, in: query, description: "Blocking query: wait until the index differs from this `X-Consul-Index` value", schema: {$ref: "#/components/schemas/Index"}}
        - {name: wait, in: query, description: "Maximum time to block. Zero or no value means five minutes, and more than ten minutes means ten", schema: {$ref: "#/components/schemas/Wait"}}
      responses:
        "200":
          description: Coordinates of the nodes that have one
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [Node, Segment, Coord]
                  properties:
                    Node: {type: string}
                    Segment: {type: string}
                    Coord: {$ref: "#/components/schemas/Coordinate"}
        default: {$ref: "#/components/responses/Error"}
  /v1/query/{name}:
    put: &query
      summary: Send a query, with the request body as its payload
      description: "With `Accept: text/event-stream`, replies are streamed as the events `ack`, `response` and `done`. Unknown parameters and empty tag filters are rejected."
      parameters:
        - {name: name, in: path, required: true, schema: {type: string, minLength: 1}}
        - {name: timeout, in: query, description: "How long to wait for responses, such as `500ms`, `1.5s` or `1m30s`. The maximum is ten minutes", schema: {$ref: "#/components/schemas/Duration"}}
        - {name: node, in: query, description: Target only these nodes. Can be repeated, schema: {type: array, items: {type: string}}}
        - {name: tag, in: query, description: "Target only nodes whose tag matches, in the form `NAME=REGEX`. The expression is not anchored and must not be empty. Can be repeated", schema: {type: array, items: {type: string, pattern: "^[^=]+=."}}}
        - {name: ack, in: query, description: "Ask nodes to acknowledge the query. The default is true, and `ack=false` is the same as the CLI's `-no-ack`", schema: {$ref: "#/components/schemas/Switch"}}
        - {name: relay-factor, in: query, description: "The number of additional nodes that relay each response, like the CLI's `-relay-factor`", schema: {type: integer, minimum: 0, maximum: 255}}
      requestBody:
        content: {application/octet-stream: {schema: {type: string, format: binary}}}
      responses:
        "200":
          description: The acks and responses
          content:
            application/json:
              schema:
                type: object
                required: [Acks, Responses, Dropped]
                properties:
                  Acks: &acks {type: array, items: {type: object, required: [Node], properties: {Node: {type: string}}}}
                  Responses: &responses
                    type: array
                    items:
                      type: object
                      required: [Node, Payload]
                      properties: {Node: {type: string}, Payload: {type: string, format: byte}, Text: {type: string}}
                  Dropped: &dropped {type: integer, description: "The number of replies that were dropped because they exceeded the agent's memory budget"}
            text/event-stream: {schema: {type: string}}
        default: {$ref: "#/components/responses/Error"}
    post: *query
  /v1/request/{name}:
    put: &request
      summary: Send a reliable request, with the request body as its payload, and return an outcome for every target
      description: |
        Returns as soon as all outcomes are known. Nothing is sent if no member matches or a named node is not a member (404), or if this
        node is not ready (503). In a cluster with Serf agents, a Serf agent that this node does not list yet can also match, and gets an
        additional outcome.

        With `Accept: text/event-stream`, the stream starts with the event `targets`, which lists the `Nodes`. It continues with the events
        `ack` and `response`, has one `outcome` event for each target, and ends with `done`.
      parameters:
        - {name: name, in: path, required: true, schema: {type: string, minLength: 1}}
        - {name: dry-run, in: query, description: "Check the request and send nothing. The response lists the targets in `Nodes`", schema: {$ref: "#/components/schemas/Switch"}}
        - {name: timeout, in: query, description: "How long to wait for outcomes, up to 24 hours. The default is five minutes", schema: {$ref: "#/components/schemas/Duration"}}
        - {name: node, in: query, description: Target only these members, schema: {type: array, items: {type: string}}}
        - {name: tag, in: query, description: "Target only members whose tag matches as a whole, in the form `NAME=REGEX`", schema: {type: array, items: {type: string, pattern: "^[^=]+=."}}}
        - {name: relay-factor, in: query, description: "The number of additional nodes that relay each response, like the CLI's `-relay-factor`", schema: {type: integer, minimum: 0, maximum: 255}}
      requestBody:
        content: {application/octet-stream: {schema: {type: string, format: binary}}}
      responses:
        "200":
          description: The outcomes, whether or not the handlers succeeded
          content:
            application/json:
              schema:
                type: object
                oneOf:
                  - required: [Acks, Responses, Outcomes, Dropped]
                  - required: [Nodes]
                properties:
                  Nodes: {type: array, items: {type: string}, description: "In a dry run, the members that would get an outcome, whatever their status"}
                  Acks: *acks
                  Responses: *responses
                  Outcomes: {type: array, items: {$ref: "#/components/schemas/Outcome"}}
                  Dropped: *dropped
            text/event-stream: {schema: {type: string}}
        default: {$ref: "#/components/responses/Error"}
    post: *request
components:
  securitySchemes:
    key: {type: http, scheme: bearer, description: "The agent's auth token (`rpc_auth`), if one is set. The read-only token (`rpc_read_auth`) allows the GET requests except the keyring, and streams only member events"}
  responses:
    Error:
      description: The request was rejected or failed
      content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
  schemas:
    Switch: {type: string, enum: ["", "true", "false", "1", "0"], description: "A parameter without a value means true"}
    Duration: {type: string, pattern: "^([1-9][0-9]{0,4}ms|[1-9][0-9]{0,2}s?|[1-9]m([1-5]?[0-9]s)?|[1-9]\\.[0-9]s)?$", description: "A duration in Go's syntax, such as `500ms`, `1.5s` or `1m30s`, up to ten minutes"}
    Wait: {type: string, pattern: "^([0-9]{1,5}|([0-9]{1,5}(\\.[0-9]{1,3})?(ms|s|m|h)){1,4})?$", description: "A duration in Go's syntax, such as `500ms`, `1m30s` or `15m`"}
    Index: {anyOf: [{type: integer, minimum: 0, maximum: 18446744073709551615}, {type: string, maxLength: 0}], description: An empty value is ignored}
    Error:
      type: object
      required: [Error]
      properties: {Error: {type: string, description: The error message}}
    Member:
      type: object
      required: [Name, Addr, Port, Tags, Status, ProtocolMin, ProtocolMax, ProtocolCur, DelegateMin, DelegateMax, DelegateCur]
      properties:
        Name: {type: string}
        Addr: {type: string}
        Port: {type: integer}
        Tags: {type: object, additionalProperties: {type: string}}
        Status: {type: integer, enum: [0, 1, 2, 3, 4], description: "1 alive, 2 leaving, 3 left, 4 failed"}
        ProtocolMin: {type: integer}
        ProtocolMax: {type: integer}
        ProtocolCur: {type: integer}
        DelegateMin: {type: integer}
        DelegateMax: {type: integer}
        DelegateCur: {type: integer}
        StatusSeconds: {type: integer, description: "How long the member has had its current status"}
        StatusMayBeOlder: {type: boolean, description: "`true` if the agent knows the status only from its snapshot or from another member's list, so that `StatusSeconds` is a minimum. Otherwise omitted"}
        StatusFrom: {type: string, description: "For a member that is not alive, the member that reported its status"}
        StatusWhy: {type: string, description: "For a failed member, the result of the latest failed attempt to reach it, as a human-readable phrase"}
        RunsSerf: {type: boolean, description: "Whether this is a live member that is not known to run serfling"}
        Version: {type: string, description: "The member's version of serfling, or `unknown`"}
    Outcome:
      type: object
      required: [Node, Status, Ran, ExitCode, Reason, Output, Truncated]
      properties:
        Node: {type: string}
        Status: {type: string, enum: [ok, failed, no-handler, rejected, skipped, timed-out, unreachable, lost, down, left, unknown]}
        Ran: {type: string, enum: ["yes", "no", maybe], description: Whether the handler has run}
        ExitCode: {type: integer, nullable: true, description: "The exit status of the handler, if it is a script that exited normally"}
        Reason: {type: string, description: A human-readable explanation; may be empty}
        Output: {type: string, description: "The response as text, or the output of a failed handler. `Responses` has the exact bytes of a response. Beyond the member's `query_response_size_limit`, only the end is kept, and `Responses` omits the response"}
        Truncated: {type: boolean, description: Whether the beginning of the output is missing}
    Coordinate:
      type: object
      required: [Adjustment, Error, Height, Vec]
      properties:
        Adjustment: {type: number}
        Error: {type: number}
        Height: {type: number}
        Vec: {type: array, items: {type: number}}
    Event:
      type: object
      required: [Name, Payload, Coalesce]
      properties:
        Name: {type: string}
        Payload: {type: string, format: byte}
        Text: {type: string, description: "The payload as a string, if it is valid UTF-8"}
        Coalesce: {type: boolean}
