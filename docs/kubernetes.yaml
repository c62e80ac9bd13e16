# Three nodes of raftkit, one for each pod. See operate/containers.md: one command bootstraps the cluster.
apiVersion: v1
kind: Service
metadata: {name: raftkit} # gives each pod its name
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no node is ready before it has found the others
  selector: {app: raftkit}
  ports: [{port: 7401}]
---
apiVersion: v1
kind: Service
metadata: {name: raftkit-client} # for programs: only the pods that are ready
spec:
  selector: {app: raftkit}
  ports: [{port: 7401}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: raftkit}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: raftkit}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: raftkit} # a pod reads it when it starts
data:
  raftkit.toml: |
    [node]
    join = ["https://raftkit:7401"] # the Service's name resolves to the addresses of all pods
    rejoin_after_damage = true

    [bootstrap]
    autopilot = { voters = 3, admit = ["raftkit-*"] } # the first policy; raftkit autopilot set changes it

    [security]
    allowed_hosts = ["raftkit-client.default.svc"] # with your namespace; the certificates name it

    [raft]
    # max_state_bytes = "2GiB"
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: raftkit}
spec:
  serviceName: raftkit
  replicas: 3
  podManagementPolicy: Parallel # the first pod alone never becomes ready: it needs a quorum
  updateStrategy: {type: OnDelete, rollingUpdate: null} # a rolling update ignores the budget; use kubernetes-update.sh
  selector: {matchLabels: {app: raftkit}}
  template:
    metadata: {labels: {app: raftkit}}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 54321
        runAsGroup: 54321
        fsGroup: 54321
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity: # never two pods on one host
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: raftkit}}}
      topologySpreadConstraints: # different zones, if there are any
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: raftkit}}
      containers:
        - name: raftkit
          image: raftkit # yours, built from the Containerfile
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          # If the volumes of an existing cluster have a SQLite log, write --storage=sqlite:raft.db.
          args:
            - node
            - run
            - --config=/settings/raftkit.toml
            - --id=$(POD)
            - --data-dir=/data/node
            - --storage=segments:log
            - --network=https://*:7401?advertise=https://$(POD).raftkit.$(NAMESPACE).svc:7401
            - --secret-file=/secrets/cluster.secret
            - --tokens=/secrets/tokens
          ports: [{containerPort: 7401}]
          resources: {requests: {cpu: 250m, memory: 512Mi}}
          # /v1 answers 503 until the node has read its data, and needs no leader. The start may take 30 minutes.
          startupProbe: {httpGet: {path: /v1, port: 7401, scheme: HTTPS}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /livez, port: 7401, scheme: HTTPS}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: 7401, scheme: HTTPS}, periodSeconds: 2}
          securityContext:
            {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /settings, readOnly: true}
            - {name: tmp, mountPath: /tmp} # for exports, and for SQLite
            - {name: secrets, mountPath: /secrets, readOnly: true}
      volumes:
        - {name: settings, configMap: {name: raftkit}}
        - {name: tmp, emptyDir: {}}
        - name: secrets
          secret:
            secretName: raftkit
            defaultMode: 0440
            items: [{key: cluster.secret, path: cluster.secret}, {key: tokens, path: tokens}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
