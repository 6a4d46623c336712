{{- /*
One file has all Secrets, because the application's Secret repeats generated values of the others.
An upgrade reuses the stored values. They also outlive the release, as the volumes do.
*/}}
{{- $name := include "flotilla.name" . }}
{{- $authName := include "flotilla.authSecret" . }}
{{- $auth := (lookup "v1" "Secret" .Release.Namespace $authName).data | default dict }}
{{- if not .Values.auth.existingSecret }}
{{- $auth = merge $auth (dict "cluster-secret" (randAlphaNum 48 | b64enc)) }}
{{- $tokens := list "admin-token" "app-token" "metrics-token" }}
{{- if kindIs "bool" .Values.workerBeyondQuota }}
{{- $tokens = append $tokens "worker-token" }}
{{- end }}
{{- range $tokens }}
{{- $auth = merge $auth (dict . (printf "ft_own_%s" (randAlphaNum 40) | b64enc)) }}
{{- end }}
---
# Each run of `helm template` generates other tokens, which a running cluster does not know.
# To apply its output more than once, set auth.existingSecret and tls.existingSecret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $authName }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data: {{- toYaml $auth | nindent 2 }}
{{- end }}

{{- $tls := dict }}
{{- if .Values.tls.enabled }}
{{- $tlsName := include "flotilla.tlsSecret" . }}
{{- $tls = (lookup "v1" "Secret" .Release.Namespace $tlsName).data | default dict }}
{{- if not .Values.tls.existingSecret }}
{{- $days := 3650 }}
{{- if not (hasKey $tls "ca.key") }}
{{- $ca := genCA (printf "%s authority" $name) $days }}
{{- $tls = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
{{- end }}
{{- $domain := include "flotilla.podDomain" . }}
{{- $names := printf "%s,*.%s,localhost" (include "flotilla.hostNames" .) $domain }}
{{- $octet := "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])" }}
{{- $addresses := list }}
{{- range .Values.hostNames }}
{{- if regexMatch (printf "^(%s[.]){3}%s$" $octet $octet) . }}
{{- $addresses = append $addresses . }}
{{- end }}
{{- end }}
{{- /* This also replaces a certificate that has the addresses only as DNS names. */}}
{{- $covered := prepend $addresses $names | join ",IP:" | b64enc }}
{{- if ne (get $tls "names") $covered }}
{{- $ca := buildCustomCert (get $tls "ca.crt") (get $tls "ca.key") }}
{{- $dnsNames := splitList "," $names | uniq }}
{{- $ipNames := concat (list "127.0.0.1" "::1") $addresses | uniq }}
{{- $issued := genSignedCert $name $ipNames $dnsNames $days $ca }}
{{- $_ := set $tls "tls.crt" (b64enc $issued.Cert) }}
{{- $_ := set $tls "tls.key" (b64enc $issued.Key) }}
{{- $_ := set $tls "names" $covered }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $tlsName }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data: {{- toYaml $tls | nindent 2 }}
{{- end }}
{{- end }}

{{- $host := include "flotilla.host" . }}
{{- $scheme := ternary "rediss" "redis" .Values.tls.enabled }}
{{- $sentinels := include "flotilla.podAddresses" (dict "root" . "format" "%s:26379") }}
{{- $master := .Values.redis.sentinelMasterName }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-app
  labels: {{- include "flotilla.labels" . | nindent 4 }}
data:
  host: {{ b64enc $host }}
  port: {{ b64enc "6380" }}
  username: {{ b64enc "app" }}
  sentinels: {{ b64enc $sentinels }}
  master-name: {{ b64enc $master }}
  http-url: {{ printf "%s://%s:7070" (include "flotilla.scheme" .) $host | b64enc }}
  {{- /* These are unknown if Helm cannot read an existing Secret, as in `helm template`. */}}
  {{- with get $auth "app-token" | b64dec | trim }}
  password: {{ b64enc . }}
  url: {{ printf "%s://app:%s@%s:6380" $scheme . $host | b64enc }}
  {{- end }}
  {{- with get $auth "worker-token" | b64dec | trim }}
  worker-password: {{ b64enc . }}
  worker-url: {{ printf "%s://worker:%s@%s:6380" $scheme . $host | b64enc }}
  {{- end }}
  {{- with get $tls "ca.crt" }}
  ca.crt: {{ . }}
  {{- end }}
