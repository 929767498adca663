{{- $agent := .Values.agent }}
{{- if $agent.enabled }}
{{- $credentials := or .Values.tls.caSecret (and .Values.tls.insecure .Values.auth.existingSecret) }}
{{- if not (or (int .Values.node.replicas) (and $agent.servers $credentials)) }}
{{- fail "without nodes, set agent.servers, and tls.caSecret or else tls.insecure and auth.existingSecret" }}
{{- end }}
{{- $labels := include "metaflow.labels" (list . "agent") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-agent
data:
  agent.toml: |
    {{- include "metaflow.agentConfig" . | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-agent
spec:
  selector:
    matchLabels: {{ $labels }}
  # An agent that fails at startup stops the rollout.
  minReadySeconds: 5
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {{ $labels }}
      annotations:
        checksum/config: {{ include "metaflow.agentConfig" . | sha256sum | quote }}
    spec:
      {{- with $agent.podSpec }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      serviceAccountName: {{ .Release.Name }}-agent
      # Observe the host's traffic and processes rather than the pod's.
      hostNetwork: true
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      terminationGracePeriodSeconds: 20
      containers:
        - name: agent
          {{- include "metaflow.image" (list . "agent") | nindent 10 }}
          args: [--config, /etc/metaflow/config/agent.toml]
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            # The runtime's default profile denies access to other profiles' processes.
            appArmorProfile: {type: Unconfined}
            capabilities: {drop: [ALL], add: {{ toJson $agent.capabilities }}}
          resources: {{ toJson $agent.resources }}
          volumeMounts:
            - {name: config, mountPath: /etc/metaflow/config}
            - {name: secrets, mountPath: /etc/metaflow/secrets}
            - {name: data, mountPath: /var/lib/metaflow-agent}
            - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
            {{- if dig "logs" "containers" false $agent.config }}
            - {name: logs, mountPath: /var/log, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ .Release.Name }}-agent}
        - name: secrets
          projected:
            defaultMode: 0400
            sources:
              {{- $hasCertificate := include "metaflow.hasClientCertificates" . }}
              {{- with include "metaflow.caSecret" . }}
              - secret:
                  name: {{ . }}
                  items:
                    - {key: ca.crt, path: ca.crt}
                    {{- if $hasCertificate }}
                    - {key: agent.crt, path: agent.crt}
                    - {key: agent.key, path: agent.key}
                    {{- end }}
              {{- end }}
              {{- if not $hasCertificate }}
              - secret:
                  name: {{ include "metaflow.secret" . }}
                  items: [{key: agent-token, path: agent-token}]
              {{- end }}
        - name: data
          hostPath: {path: {{ quote $agent.hostPath }}, type: DirectoryOrCreate}
        - name: machine-id
          hostPath: {path: /etc/machine-id, type: File}
        {{- if dig "logs" "containers" false $agent.config }}
        - name: logs
          hostPath: {path: /var/log, type: Directory}
        {{- end }}
{{- end }}
