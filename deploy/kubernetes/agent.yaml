# Runs an agent on every Kubernetes node. See README.md.
apiVersion: v1
kind: Namespace
metadata:
  name: metaflow
  labels:
    # The agent needs the host's network and PID namespaces.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: metaflow-agent
  namespace: metaflow
---
# Read-only access for service discovery. It does not include Secrets.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: metaflow-agent
rules:
  - apiGroups: [""]
    resources: [namespaces, nodes, pods, services]
    verbs: [get, list, watch]
  - apiGroups: [apps]
    resources: [daemonsets, deployments, replicasets, statefulsets]
    verbs: [list, watch]
  - apiGroups: [batch]
    resources: [cronjobs, jobs]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingresses]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: metaflow-agent
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: metaflow-agent
subjects:
  - kind: ServiceAccount
    name: metaflow-agent
    namespace: metaflow
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: metaflow-agent
  namespace: metaflow
data:
  agent.toml: |
    servers = ["metaflow.metaflow:20035"]
    # Traffic to the node is not encrypted. See README.md to enable TLS.
    insecure = true
    token_file = "/etc/metaflow-token/token"

    [discovery]
    cluster_name = "kubernetes"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: metaflow-agent
  namespace: metaflow
spec:
  selector:
    matchLabels: {app: metaflow-agent}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {app: metaflow-agent}
    spec:
      serviceAccountName: metaflow-agent
      priorityClassName: system-node-critical
      # Observe the host's traffic and processes rather than the pod's.
      hostNetwork: true
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      tolerations:
        - operator: Exists
      terminationGracePeriodSeconds: 20
      containers:
        - name: agent
          image: metaflow:latest
          command: [metaflow-agent, --config, /etc/metaflow/agent.toml]
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            appArmorProfile: {type: Unconfined}
            capabilities:
              drop: [ALL]
              # deploy/systemd/metaflow-agent.service explains each capability.
              add: [NET_RAW, NET_ADMIN, SYS_PTRACE, DAC_READ_SEARCH, BPF, PERFMON, LEASE, CHECKPOINT_RESTORE]
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            # A backstop: by default, the agent sheds load from 410 MiB and exits above 512 MiB.
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: config, mountPath: /etc/metaflow}
            - {name: token, mountPath: /etc/metaflow-token, readOnly: true}
            - {name: data, mountPath: /var/lib/metaflow-agent}
            - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
            - {name: tracing, mountPath: /sys/kernel/tracing, readOnly: true}
      volumes:
        - name: config
          configMap: {name: metaflow-agent}
        - name: token
          secret: {secretName: metaflow-agent-token, defaultMode: 0400}
        # Keeps the agent's key (and thus its ID) and its spool across pod restarts.
        - name: data
          hostPath: {path: /var/lib/metaflow-agent, type: DirectoryOrCreate}
        - name: machine-id
          hostPath: {path: /etc/machine-id, type: File}
        - name: tracing
          hostPath: {path: /sys/kernel/tracing, type: Directory}
