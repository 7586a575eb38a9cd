# A load test: a manifest of your own, not values. It searches for the highest rate whose p99 stays
# below 20 ms, in about two minutes, and deletes its keys. If no rate does, the Job fails after its
# report, which docs/load-tests.md explains. Run it in the namespace of a release named `larder`,
# and set that release's image and Secrets below.
#
#   kubectl -n larder create -f charts/larder/examples/bench-job.yaml
#   kubectl -n larder wait job/larder-bench --for='jsonpath={.status.ready}=1' --timeout=2m
#   kubectl -n larder logs --follow job/larder-bench
#   kubectl -n larder delete job/larder-bench
apiVersion: batch/v1
kind: Job
metadata:
  name: larder-bench
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 900
  template:
    metadata:
      labels:
        app.kubernetes.io/name: larder-bench
        # The release's NetworkPolicy admits pods with this label.
        larder/client: larder
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      # On the host of a node, the load generator would take that node's CPUs.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: larder
      containers:
        - name: bench
          image: larder:0.8.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/larder]
          # In a full cache, add --evict, which lets the keys of the test evict yours.
          # To load the cluster as the libraries do, add --exactly-once, or use --workload lock.
          # With a --value-size above 32MiB, set the memory limit below to 16 times that size.
          args: [bench, --workload, ycsb-b, --max-p99, 20ms]
          envFrom:
            - configMapRef:
                name: larder-connection
          volumeMounts:
            - name: keys
              mountPath: /etc/larder/keys
              readOnly: true
          resources:
            requests:
              cpu: 500m
              memory: 128Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
      volumes:
        # Not the other files, because a process with tls.key is a node.
        - name: keys
          projected:
            sources:
              # Or the Secret in tls.existingSecret or keys.existingSecret.
              - secret:
                  name: larder-keys
                  items: [{key: ca.crt, path: ca.crt}]
              # Or the Secret in keys.existingSecret, or that of a role.
              - secret:
                  name: larder-keys
                  items: [{key: token, path: token}]
