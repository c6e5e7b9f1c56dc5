# A serfling cluster of three pods. Create the Secret first. See docs/containers.md.
apiVersion: v1
kind: Service
metadata:
  name: serfling
spec:
  # The name of a headless Service resolves to the addresses of its pods, which makes it the seed.
  clusterIP: None
  # A pod is ready only after it has joined, so the pods must find each other before that.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: serfling
  ports:
    - {name: gossip-tcp, port: 7946, protocol: TCP}
    - {name: gossip-udp, port: 7946, protocol: UDP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: serfling
spec:
  serviceName: serfling
  replicas: 3
  # With OrderedReady, seeds that name other pods would keep the first pod unready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: serfling
  template:
    metadata:
      labels:
        app.kubernetes.io/name: serfling
    spec:
      automountServiceAccountToken: false
      # The image sets leave_on_terminate, so SIGTERM starts a graceful leave, and no preStop hook is needed.
      terminationGracePeriodSeconds: 25
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        # Gives the agent access to the Secret and the volume.
        fsGroup: 65534
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: serfling
          # Replace this with the image in your registry.
          image: serfling
          imagePullPolicy: IfNotPresent
          # The node's name is the pod's name. RPC stays on the pod's loopback.
          args:
            - -bind=$(POD_IP)
            - -metrics-addr=$(POD_IP)
            - -retry-join=serfling
          env:
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
          ports:
            - {name: gossip-tcp, containerPort: 7946, protocol: TCP}
            - {name: gossip-udp, containerPort: 7946, protocol: UDP}
            - {name: metrics, containerPort: 9946, protocol: TCP}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            # The agent derives the limits of its queues from the memory limit. A CPU limit could delay its acks to
            # probes. Handlers and exec= seeds count toward the limit, and the AWS CLI alone needs 58 MiB.
            # With 64 MiB, flow control is off from five members on. For more than the default event rate, allow
            # 20 MiB per member.
            limits: {memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: secrets, mountPath: /etc/serfling/secrets.json, subPath: secrets.json, readOnly: true}
            - {name: state, mountPath: /var/lib/serfling}
      volumes:
        - name: secrets
          secret:
            secretName: serfling
            # If the Secret lacks this key, the pod does not start. Otherwise, subPath would mount an empty directory.
            items:
              - {key: secrets.json, path: secrets.json}
            # 0440: readable by fsGroup.
            defaultMode: 288
  volumeClaimTemplates:
    # The snapshot and the keyring.
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
