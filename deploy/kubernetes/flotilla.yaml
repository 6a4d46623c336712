# A Flotilla cluster. docs/operations/kubernetes.md, "Without Helm", has the commands.
apiVersion: v1
kind: Service
metadata: {name: flotilla, labels: {app: flotilla}}
spec:
  # Headless: clients and nodes connect to the pods directly.
  clusterIP: None
  # After a full outage, the nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: flotilla}
  ports:
    - {name: http, port: 7070}
    - {name: peer, port: 7071}
---
# For applications, with only the ready pods: rediss://USER:TOKEN@flotilla-redis:6380
apiVersion: v1
kind: Service
metadata: {name: flotilla-redis, labels: {app: flotilla}}
spec:
  selector: {app: flotilla}
  ports:
    - {name: redis, port: 6380}
    - {name: sentinel, port: 26379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: flotilla}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: flotilla}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: flotilla, labels: {app: flotilla}}
spec:
  # No `replicas`: the next `kubectl apply` would set it back. Use `kubectl scale`.
  serviceName: flotilla
  # After a full outage, no pod is ready before the others run.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: flotilla}}
  template:
    metadata: {labels: {app: flotilla}}
    spec:
      # The limit of the preStop hook.
      terminationGracePeriodSeconds: 86400
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: flotilla}}}
      containers:
        - name: flotilla
          image: flotilla:0.7.0
          # A pod with an empty volume replaces the dead node of its name.
          args: [serve, --replace]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: FLOTILLA_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: FLOTILLA_ADVERTISE_HTTP, value: "$(FLOTILLA_NAME).flotilla:7070"}
            - {name: FLOTILLA_ADVERTISE_PEER, value: "$(FLOTILLA_NAME).flotilla:7071"}
            - {name: FLOTILLA_RESP_ADDR, value: "0.0.0.0:6380"}
            - {name: FLOTILLA_ADVERTISE_RESP, value: "$(FLOTILLA_NAME).flotilla.$(NAMESPACE).svc:6380"}
            - {name: FLOTILLA_SENTINEL_ADDR, value: "0.0.0.0:26379"}
            - {name: FLOTILLA_ADVERTISE_SENTINEL, value: "$(FLOTILLA_NAME).flotilla.$(NAMESPACE).svc:26379"}
            - {name: HTTP_NAMES, value: "flotilla,flotilla.$(NAMESPACE).svc,flotilla.$(NAMESPACE).svc.cluster.local"}
            - {name: REDIS_NAMES, value: "flotilla-redis,flotilla-redis.$(NAMESPACE).svc,flotilla-redis.$(NAMESPACE).svc.cluster.local"}
            - {name: FLOTILLA_HOST_NAMES, value: "$(HTTP_NAMES),$(REDIS_NAMES)"}
            - {name: FLOTILLA_FIRST_NODE, value: flotilla-0}
            # With this secret, each new pod joins. Without it, flotilla-0 creates the cluster, and
            # the other pods exit and are restarted.
            - {name: FLOTILLA_JOIN, valueFrom: {secretKeyRef: {name: flotilla-join, key: FLOTILLA_JOIN, optional: true}}}
            - {name: FLOTILLA_JOIN_TOKEN, valueFrom: {secretKeyRef: {name: flotilla-join, key: FLOTILLA_JOIN_TOKEN, optional: true}}}
          ports:
            - {name: http, containerPort: 7070}
            - {name: peer, containerPort: 7071}
            - {name: redis, containerPort: 6380}
            - {name: sentinel, containerPort: 26379}
          # A rollout ignores the disruption budget. This waits while a majority needs the node.
          lifecycle: {preStop: {exec: {command: [/flotilla, cluster, pre-stop]}}}
          # Recovery can take longer than a liveness probe allows.
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 900
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe: {httpGet: {path: /readyz, port: http, scheme: HTTPS}, periodSeconds: 2}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          # A node sizes its caches and queues by the limit.
          resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 1Gi}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flotilla}
            - {name: run, mountPath: /run/flotilla}
      volumes:
        - {name: run, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
