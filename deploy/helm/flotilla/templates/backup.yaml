{{- $backup := .Values.backup }}
{{- if and $backup.s3Url $backup.existingClaim }}
{{- fail "the backup has two targets: set either backup.s3Url or backup.existingClaim" }}
{{- end }}
{{- if or $backup.s3Url $backup.existingClaim }}
{{- $format := printf "%s://%%s:7070" (include "flotilla.scheme" .) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "flotilla.name" . }}-backup
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  # An archive has one writer.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "flotilla.instance" . | nindent 6 }}
      app.kubernetes.io/component: backup
  template:
    metadata:
      labels: {{- include "flotilla.instance" . | nindent 8 }}
        app.kubernetes.io/component: backup
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - name: backup
          {{- include "flotilla.container" . | nindent 10 }}
          args:
            - backup
            - --follow
            - {{ $backup.s3Url | default "/backups/archive" | quote }}
            - --spool-dir=/var/spool/flotilla
            {{- with $backup.keep }}
            - {{ printf "--keep=%s" . | quote }}
            {{- end }}
            {{- range $backup.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: FLOTILLA_ENDPOINT
              value: {{ include "flotilla.podAddresses" (dict "root" . "format" $format) }}
            - name: FLOTILLA_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ include "flotilla.authSecret" . }}, key: admin-token}
            {{- if .Values.tls.enabled }}
            - {name: FLOTILLA_CA, value: /etc/flotilla/tls/ca.crt}
            {{- end }}
          {{- with $backup.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{ toJson $backup.resources }}
          volumeMounts:
            - {name: spool, mountPath: /var/spool/flotilla}
            {{- if $backup.existingClaim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: spool, emptyDir: {}}
        {{- with $backup.existingClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- if .Values.tls.enabled }}
        - name: tls
          secret:
            secretName: {{ include "flotilla.tlsSecret" . }}
            items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
{{- end }}
