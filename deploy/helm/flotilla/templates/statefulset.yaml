{{- $name := include "flotilla.name" . }}
{{- $own := printf "$(FLOTILLA_NAME).%s" (include "flotilla.podDomain" .) }}
{{- $any := ternary "[::]" "0.0.0.0" .Values.ipv6 }}
{{- $scheme := include "flotilla.scheme" . | upper }}
{{- $whenUneven := dict "preferred" "ScheduleAnyway" "required" "DoNotSchedule" }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $current := dig "spec" "replicas" 0 $live }}
{{- /* After `helm uninstall`, only the volumes show the size. */}}
{{- $nextPod := printf "%s-%d" $name (int .Values.size) }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s" $nextPod) }}
{{- if and (or $claim (lt (int .Values.size) (int $current))) (not .Values.allowShrink) }}
{{- $advice := "raise it, or run `flotilla cluster remove` first and set allowShrink=true" }}
{{- fail (printf "size %v leaves out the data of %s: %s" .Values.size $nextPod $advice) }}
{{- end }}
{{- $machines := .Values.spread.machines | default (include "flotilla.machineSpread" (dict "root" . "live" $live)) }}
{{- include "flotilla.checkUpgrade" (dict "root" . "live" $live) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
  annotations:
    checksum/pod-values: {{ include "flotilla.podChecksum" . | quote }}
spec:
  replicas: {{ .Values.size }}
  serviceName: {{ $name }}-nodes
  # No pod is ready before the others run.
  podManagementPolicy: Parallel
  # Lets clients reconnect before an upgrade stops the next pod.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "flotilla.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "flotilla.nodeLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      {{- /* With --reuse-values, a release of an earlier chart lacks this value. */}}
      terminationGracePeriodSeconds: {{ .Values.stopWaitSeconds | default 86400 | int }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ get $whenUneven .Values.spread.zones }}
          labelSelector:
            matchLabels: {{- include "flotilla.nodeLabels" . | nindent 14 }}
      # A second constraint would not work: the scheduler ignores both on machines without a zone.
      affinity:
        podAntiAffinity:
          {{- $selector := dict "matchLabels" (include "flotilla.nodeLabels" . | fromYaml) }}
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
          {{- if eq $machines "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" . | nindent 10 }}
          # A pod with an empty volume replaces the dead node of its name.
          args: {{ concat (list "serve" "--replace") .Values.extraArgs | toJson }}
          env:
            - name: FLOTILLA_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: FLOTILLA_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: FLOTILLA_JOIN
              valueFrom: {configMapKeyRef: {name: {{ $name }}, key: join}}
            - {name: FLOTILLA_FIRST_NODE, value: {{ $name }}-0}
            - {name: FLOTILLA_CLUSTER_SECRET, value: "@/etc/flotilla/auth/cluster-secret"}
            - name: FLOTILLA_FIRST_USERS
              value: >-
                admin:admin:@/etc/flotilla/auth/admin-token,
                app:{{ .Values.auth.appRole }}:@/etc/flotilla/auth/app-token,
                {{- if kindIs "bool" .Values.workerBeyondQuota }}
                worker:data:@/etc/flotilla/auth/worker-token,
                {{- end }}
                metrics:metrics:@/etc/flotilla/auth/metrics-token
            {{- with .Values.shards }}
            - {name: FLOTILLA_SHARDS, value: {{ quote . }}}
            {{- end }}
            - {name: FLOTILLA_REPLICAS, value: {{ quote .Values.replicasPerShard }}}
            {{- range $listener, $port := dict "HTTP" 7070 "PEER" 7071 "RESP" 6380 "SENTINEL" 26379 }}
            - {name: FLOTILLA_{{ $listener }}_ADDR, value: "{{ $any }}:{{ $port }}"}
            - {name: FLOTILLA_ADVERTISE_{{ $listener }}, value: "{{ $own }}:{{ $port }}"}
            {{- end }}
            - {name: FLOTILLA_HOST_NAMES, value: {{ include "flotilla.hostNames" . | quote }}}
            - {name: FLOTILLA_RESP_CLUSTER, value: {{ quote .Values.redis.cluster }}}
            {{- if kindIs "bool" .Values.redis.strictPing }}
            - {name: FLOTILLA_STRICT_PING, value: {{ quote .Values.redis.strictPing }}}
            {{- end }}
            - name: FLOTILLA_SENTINEL_MASTER_NAME
              value: {{ quote .Values.redis.sentinelMasterName }}
            - {name: FLOTILLA_REQUIRE_CREDENTIALS, value: "true"}
            {{- if .Values.tls.enabled }}
            - {name: FLOTILLA_TLS_CERT, value: /etc/flotilla/tls/tls.crt}
            - {name: FLOTILLA_TLS_KEY, value: /etc/flotilla/tls/tls.key}
            {{- else }}
            - {name: FLOTILLA_INSECURE, value: "true"}
            {{- end }}
          ports:
            - {name: redis, containerPort: 6380}
            - {name: sentinel, containerPort: 26379}
            - {name: api, containerPort: 7070}
            - {name: peer, containerPort: 7071}
          # A rollout ignores the disruption budget. This waits while a majority needs the node.
          lifecycle:
            preStop:
              exec: {command: [/flotilla, cluster, pre-stop]}
          # Recovery can take longer than a liveness probe allows.
          startupProbe:
            httpGet: {path: /livez, port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 900
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /livez, port: api, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flotilla}
            - {name: run, mountPath: /run/flotilla}
            - {name: auth, mountPath: /etc/flotilla/auth, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: run, emptyDir: {}}
        - name: auth
          secret: {secretName: {{ include "flotilla.authSecret" . }}}
        {{- if .Values.tls.enabled }}
        - name: tls
          secret:
            secretName: {{ include "flotilla.tlsSecret" . }}
            # Without the key of the authority.
            items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
