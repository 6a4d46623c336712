# For applications: only ready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flotilla.name" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  selector: {{- include "flotilla.nodeLabels" . | nindent 4 }}
  ports:
    - {name: redis, port: 6380}
    - {name: sentinel, port: 26379}
    - {name: api, port: 7070}
---
# Gives each pod a name. The nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flotilla.name" . }}-nodes
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "flotilla.nodeLabels" . | nindent 4 }}
  ports:
    - {name: redis, port: 6380}
    - {name: sentinel, port: 26379}
    - {name: api, port: 7070}
    - {name: peer, port: 7071}
