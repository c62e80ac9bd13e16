# Three nodes of raftkit, one for each pod. See containers.md: two commands begin the cluster and turn autopilot on.
apiVersion: v1
kind: Service
metadata: {name: raftkit}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no node is ready before it has found the others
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
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: raftkit}
spec:
  serviceName: raftkit
  replicas: 3
  podManagementPolicy: Parallel # the first pod alone never becomes ready: cluster init needs all three
  selector: {matchLabels: {app: raftkit}}
  template:
    metadata: {labels: {app: raftkit}}
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: {runAsNonRoot: true, runAsUser: 54321, runAsGroup: 54321, fsGroup: 54321}
      containers:
        - name: raftkit
          image: raftkit # yours, built from the Containerfile
          env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          # The name of the Service, in --join, resolves to the addresses of all pods.
          args:
            - node
            - run
            - --id=$(POD)
            - --data-dir=/data/node
            - --network=https://0.0.0.0:7401?advertise=https://$(POD).raftkit:7401
            - --join=https://raftkit:7401
            - --ca=/secrets/ca.pem
            - --cert=/secrets/$(POD).pem
            - --key=/secrets/$(POD).key
            - --tokens=/secrets/tokens
          ports: [{containerPort: 7401}]
          # /v1 answers 503 until the node has read its data, and needs no leader. The start may take 30 minutes.
          startupProbe: {httpGet: {path: /v1, port: 7401, scheme: HTTPS}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /livez, port: 7401, scheme: HTTPS}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: 7401, scheme: HTTPS}, periodSeconds: 2}
          securityContext:
            {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /secrets, readOnly: true}
      volumes:
        - {name: secrets, secret: {secretName: raftkit, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
