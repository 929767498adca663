# Runs a single MetaFlow node with embedded ClickHouse, for a small cluster. See README.md.
apiVersion: v1
kind: Service
metadata:
  name: metaflow
  namespace: metaflow
spec:
  selector: {app: metaflow}
  ports:
    - {name: grpc, port: 20035}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: metaflow
  namespace: metaflow
data:
  node.toml: |
    # Traffic from agents is not encrypted; see README.md to enable TLS. The HTTP port listens only on
    # loopback, for `kubectl port-forward`.
    insecure = true

    [grpc]
    listen = "0.0.0.0:20035"

    [http]
    # Agents and users need a token from this file.
    tokens_file = "/etc/metaflow-tokens/tokens.toml"
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metaflow
  namespace: metaflow
spec:
  serviceName: metaflow
  selector:
    matchLabels: {app: metaflow}
  template:
    metadata:
      labels: {app: metaflow}
    spec:
      automountServiceAccountToken: false
      # Allows time to drain the WAL on shutdown.
      terminationGracePeriodSeconds: 120
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      containers:
        - name: node
          image: metaflow:latest
          command: [metaflow, node, --config, /etc/metaflow/node.toml]
          ports:
            - {name: grpc, containerPort: 20035}
          readinessProbe:
            tcpSocket: {port: grpc}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 6Gi}
          volumeMounts:
            - {name: config, mountPath: /etc/metaflow}
            - {name: tokens, mountPath: /etc/metaflow-tokens, readOnly: true}
            - {name: data, mountPath: /var/lib/metaflow}
            - {name: temporary, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: metaflow}
        - name: tokens
          secret: {secretName: metaflow-tokens, defaultMode: 0440}
        - name: temporary
          emptyDir: {}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 50Gi}}
