{{- $store := .Values.store }}
{{- $labels := include "metaflow.labels" (list . "store") }}
{{- $hasTls := not (empty (include "metaflow.hasStoreTls" .)) }}
{{- if int $store.replicas }}
{{- /* A server under another URL is not trusted with its rows, so its scheme cannot change. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-store") }}
{{- if and $hasTls $running (contains "--url=http://" (toJson $running.spec)) }}
{{- fail "the store servers run without TLS, and their URLs cannot change: set store.insecure=true" }}
{{- end }}
# A server is identified by its pod's DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-stores
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-store
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-store
spec:
  serviceName: {{ .Release.Name }}-stores
  replicas: {{ int $store.replicas }}
  podManagementPolicy: Parallel
  # Lets a server copy what it missed during its upgrade, before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- if and $store.topologyKey (not $store.podSpec.affinity) }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ $store.topologyKey }}
              labelSelector: {matchLabels: {{ $labels }}}
      {{- end }}
      {{- include "metaflow.serverPod" (list . "store") | nindent 6 }}
        {{- if $hasTls }}
        # Only this container has the CA's key.
        - name: certificate
          {{- include "metaflow.image" (list . "store") | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              rm -f /tls/*
              ln -s /ca/ca.crt /ca/ca.key /tls
              metaflow ctl cert bootstrap --directory /tls \
                  --node "store,$POD_NAME.{{ include "metaflow.storeDomain" . }}" >/dev/null
              rm /tls/ca.*
              cat /ca/ca.crt >/tls/ca.crt
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: ca, mountPath: /ca}
            - {name: tls, mountPath: /tls}
        {{- end }}
      containers:
        - name: store
          {{- include "metaflow.image" (list . "store") | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              case $POD_IP in *:*) ip="[$POD_IP]" ;; *) ip=$POD_IP ;; esac
              exec metaflow store --listen "$ip:8443" "$@"
            - sh
            - --data=/var/lib/metaflow/store
            - --url=http{{ if $hasTls }}s{{ end }}://$(POD_NAME).{{ include "metaflow.storeDomain" . }}:8443
            - --password-file=/etc/metaflow/store/password
            - --query-password-file=/etc/metaflow/store/query-password
            {{- if $hasTls }}
            - --ca=/etc/metaflow/tls/ca.crt
            - --certificate=/etc/metaflow/tls/store.crt
            - --key=/etc/metaflow/tls/store.key
            {{- else }}
            - --insecure
            {{- end }}
            {{- with include "metaflow.backups" . }}
            - --backups={{ . }}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          {{- with .Values.backups.secret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
          ports:
            - {name: store, containerPort: 8443}
          readinessProbe:
            httpGet: {path: /ping, port: store, scheme: {{ ternary "HTTPS" "HTTP" $hasTls }}}
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources: {{ toJson $store.resources }}
          volumeMounts:
            - {name: store, mountPath: /etc/metaflow/store}
            {{- if $hasTls }}
            - {name: tls, mountPath: /etc/metaflow/tls}
            {{- end }}
            {{- if .Values.backups.claim }}
            - {name: backups, mountPath: /var/backups/metaflow}
            {{- end }}
            - name: data
              mountPath: /var/lib/metaflow
              {{- if $store.persistence.hostPath }}
              subPathExpr: $(POD_NAME)
              {{- end }}
      volumes:
        {{- include "metaflow.storeSecret" . | nindent 8 }}
        {{- if $hasTls }}
        - name: ca
          secret: {secretName: {{ include "metaflow.caSecret" . }}, defaultMode: 0440}
        - name: tls
          emptyDir: {medium: Memory}
        {{- end }}
        {{- with .Values.backups.claim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ . }}}
        {{- end }}
  {{- include "metaflow.dataVolume" $store.persistence }}
{{- end }}
