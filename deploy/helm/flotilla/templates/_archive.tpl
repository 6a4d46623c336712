{{/* The pod of a command that follows an archive. */}}
{{- define "flotilla.archivePod" }}
{{- $name := .name }}
{{- $args := .args }}
{{- $restartPolicy := .restartPolicy }}
{{- $values := get .root.Values $name }}
{{- if and $values.s3Url $values.existingClaim }}
{{- fail (printf "the %s has two targets: set either %s.s3Url or %s.existingClaim" $name $name $name) }}
{{- end }}
{{- with .root }}
{{- $format := printf "%s://%%s:7070" (include "flotilla.scheme" .) }}
  template:
    metadata:
      labels: {{- include "flotilla.instance" . | nindent 8 }}
        app.kubernetes.io/component: {{ $name }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      {{- with $values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      restartPolicy: {{ $restartPolicy }}
      containers:
        - name: {{ $name }}
          {{- include "flotilla.container" . | nindent 10 }}
          args: {{ concat $args ($values.extraArgs | default list) | toJson }}
          env:
            - {name: TMPDIR, value: /var/spool/flotilla}
            - name: FLOTILLA_ENDPOINT
              value: {{ include "flotilla.podAddresses" (dict "root" . "format" $format) }}
            - name: FLOTILLA_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ include "flotilla.authSecret" . }}, key: admin-token}
            {{- if .Values.tls.enabled }}
            - {name: FLOTILLA_CA, value: /etc/flotilla/tls/ca.crt}
            {{- end }}
          {{- with $values.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{ toJson ($values.resources | default .Values.backup.resources) }}
          volumeMounts:
            - {name: spool, mountPath: /var/spool/flotilla}
            {{- if $values.existingClaim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: spool, emptyDir: {}}
        {{- with $values.existingClaim }}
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
{{- end }}
