# tests/task openapi [REQUESTS]
#
# Sends valid and invalid requests generated from dist/openapi.yaml, REQUESTS random ones per path. The agent must
# survive and return only documented status codes. Requests that contact other hosts, stop the agent or never complete
# are excluded.
require python3 curl
venv=target/openapi-venv
"$venv/bin/schemathesis" --version 2>/dev/null || {
  python3 -m venv "$venv" || fail "this task needs Python's venv module. On Debian: apt-get install python3-venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check schemathesis
}
cargo build
read -r gossip rpc http < <(python3 -c '
import socket
free = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(socket.getsockname()[1] for socket in free))')
log=$(mktemp)
# Complete queries once the only node has responded, or immediately if none matches. Otherwise each would take three
# seconds. Listing the keyring fails without an encryption key.
"${CARGO_TARGET_DIR:-target}/debug/serfling" agent -config-file=<(echo '{"query_early_done": true, "event_handlers": ["query=echo yes"]}') \
  -encrypt=BwcHBwcHBwcHBwcHBwcHBw== -node=n1 -bind=127.0.0.1:"$gossip" -rpc-addr=127.0.0.1:"$rpc" -http-addr=127.0.0.1:"$http" >"$log" 2>&1 &
agent=$!
trap 'kill "$agent" 2>/dev/null || true; rm -f "$log"' EXIT
curl --silent --output /dev/null --retry 50 --retry-connrefused --retry-delay 1 "http://127.0.0.1:$http/ui/"
# Tags accumulate across requests, so even valid tags may exceed the size limit (413).
accepted='["2xx", "3xx", 403, 404, 409, 413, 429, "5xx"]'
# The API allows waits of up to ten minutes. Restrict durations to less than a second.
sed -e '/^    Duration:/s/pattern: "[^"]*"/pattern: "^([1-9][0-9]{0,2}ms)?$"/' \
  -e 's/pattern: "^\[^=\]+=\.\?"/&, format: filter/' dist/openapi.yaml >target/openapi.yaml
# String formats whose validity a schema cannot express.
cat >target/openapi_formats.py <<'PYTHON'
import schemathesis
from hypothesis import strategies

expressions = ["", "alive", "^n1$", "web.*|db-[0-9]+", "(?i)N1", "]"]
schemathesis.openapi.format("re2", strategies.sampled_from(expressions))
# A member list allows one filter per tag, so distinct filters must be for distinct tags.
filters = [f"tag{index}={text}" for index, text in enumerate(expressions) if text]
schemathesis.openapi.format("filter", strategies.sampled_from(filters))
PYTHON
PYTHONPATH=target SCHEMATHESIS_HOOKS=openapi_formats "$venv/bin/schemathesis" \
  --config-file <(echo "checks.positive_data_acceptance.expected-statuses = $accepted") run target/openapi.yaml --url "http://127.0.0.1:$http" \
  --exclude-path /v1/agent/leave --exclude-path '/v1/agent/join/{address}' --exclude-path /v1/event/stream \
  --phases examples,coverage,fuzzing --max-examples "${1:-50}" --request-timeout 30 --generation-deterministic --no-color
kill -0 "$agent" || fail "the agent exited: $(cat "$log")"
echo "The agent is still running: $(curl --silent "http://127.0.0.1:$http/v1/agent/members")"
