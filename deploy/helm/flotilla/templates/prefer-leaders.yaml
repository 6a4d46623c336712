{{- if kindIs "slice" .Values.preferLeaders }}
{{- $format := printf "%s://%%s:7070" (include "flotilla.scheme" .) }}
# The cluster stores the setting, so a change restarts no node.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "flotilla.name" . }}-leaders
  labels: {{- include "flotilla.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # The command fails until the named nodes have joined.
  backoffLimit: 6
  template:
    metadata:
      labels: {{- include "flotilla.instance" . | nindent 8 }}
        app.kubernetes.io/component: leaders
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: leaders
          {{- include "flotilla.container" . | nindent 10 }}
          {{- $names := .Values.preferLeaders | default (list "--none") }}
          args: {{ concat (list "cluster" "prefer-leaders" "--timeout=60s") $names | toJson }}
          env:
            - name: FLOTILLA_ENDPOINT
              value: {{ include "flotilla.podAddresses" (dict "root" . "format" $format) }}
            - name: FLOTILLA_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ include "flotilla.authSecret" . }}, key: admin-token}
            {{- if .Values.tls.enabled }}
            - {name: FLOTILLA_CA, value: /etc/flotilla/tls/ca.crt}
            {{- end }}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 128Mi}
      {{- if .Values.tls.enabled }}
          volumeMounts:
            - {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: {{ include "flotilla.tlsSecret" . }}
            items: [{key: ca.crt, path: ca.crt}]
      {{- end }}
{{- end }}
