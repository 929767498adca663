{{- $node := .Values.node }}
{{- $labels := include "metaflow.labels" (list . "node") }}
{{- $isEmbedded := include "metaflow.storeUrls" . | fromJsonArray | empty }}
{{- $caSecret := include "metaflow.caSecret" . }}
{{- if and (gt (int $node.replicas) 1) $isEmbedded }}
{{- fail "embedded ClickHouse supports one node: set store.replicas or store.urls, or node.replicas to 1" }}
{{- end }}
{{- if int $node.replicas }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  annotations: {{ toJson $node.service.annotations }}
spec:
  type: {{ $node.service.type }}
  {{- with $node.service.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: {{ $labels }}
  ports:
    - {name: grpc, port: 20035}
    - {name: http, port: 20416}
---
# Gives the pods DNS names, which they need for gossip before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  node.toml: |
    {{- include "metaflow.nodeConfig" . | nindent 4 }}
---
{{- if gt (int $node.replicas) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ int $node.replicas }}
  # Nodes start in any order. Upgrades still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations:
        checksum/config: {{ include "metaflow.nodeConfig" . | sha256sum | quote }}
    spec:
      {{- include "metaflow.serverPod" (list . "node") | nindent 6 }}
      containers:
        - name: node
          {{- include "metaflow.image" (list . "node") | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              case $POD_IP in *:*) ip="[$POD_IP]" any="[::]" ;; *) ip=$POD_IP any=0.0.0.0 ;; esac
              echo "node_id = $(expr "${POD_NAME##*-}" + {{ int $node.firstId }})" >/tmp/node.toml
              sed "s/@POD_IP@/$ip/g; s/@ANY_IP@/$any/g; s/@POD_NAME@/$POD_NAME/g" \
                  /etc/metaflow/config/node.toml >>/tmp/node.toml
              {{- if $caSecret }}
              # Agents connect to a pod's address, so the certificate must have it.
              rm -rf /tmp/tls
              mkdir /tmp/tls
              ln -s /etc/metaflow/ca/ca.crt /etc/metaflow/ca/ca.key /tmp/tls
              names={{ include "metaflow.hosts" . }}{{ with $node.service.clusterIP }},{{ . }}{{ end }}
              metaflow ctl cert bootstrap --directory /tmp/tls --node "$POD_NAME,$POD_IP,$names" >/dev/null
              {{- end }}
              exec metaflow node --config /tmp/node.toml
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- if $caSecret }}
            # For commands in the pod, such as `metaflow login`.
            - {name: METAFLOW_URL, value: "https://127.0.0.1:20416"}
            - {name: METAFLOW_CA, value: /etc/metaflow/ca/ca.crt}
            {{- end }}
          {{- if and $isEmbedded .Values.backups.secret }}
          envFrom: [{secretRef: {name: {{ .Values.backups.secret }}}}]
          {{- end }}
          ports:
            - {name: grpc, containerPort: 20035}
            - {name: gossip, containerPort: 20037, protocol: UDP}
            - {name: http, containerPort: 20416}
          {{- $scheme := $caSecret | empty | ternary "HTTP" "HTTPS" }}
          readinessProbe:
            httpGet: {path: /health/ready, port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /health/live, port: http, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 12
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources: {{ toJson $node.resources }}
          volumeMounts:
            - {name: config, mountPath: /etc/metaflow/config}
            - {name: secrets, mountPath: /etc/metaflow/secrets}
            {{- if $caSecret }}
            - {name: ca, mountPath: /etc/metaflow/ca}
            {{- end }}
            {{- if not $isEmbedded }}
            - {name: store, mountPath: /etc/metaflow/store}
            {{- else if .Values.backups.claim }}
            - {name: backups, mountPath: /var/backups/metaflow}
            {{- end }}
            - name: data
              mountPath: /var/lib/metaflow
              {{- if $node.persistence.hostPath }}
              subPathExpr: $(POD_NAME)
              {{- end }}
            - {name: temporary, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: {{ .Release.Name }}}
        - name: secrets
          secret:
            secretName: {{ include "metaflow.secret" . }}
            defaultMode: 0440
            items: [{key: tokens.toml, path: tokens.toml}, {key: cluster-secret, path: cluster-secret}]
        {{- with $caSecret }}
        - name: ca
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- if not $isEmbedded }}
        {{- include "metaflow.storeSecret" . | nindent 8 }}
        {{- else if .Values.backups.claim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ .Values.backups.claim }}}
        {{- end }}
        - name: temporary
          emptyDir: {}
  {{- include "metaflow.dataVolume" $node.persistence }}
{{- end }}
