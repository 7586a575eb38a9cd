# Undoes a flush from a node's volume, beside the running node: a manifest of your own, not values.
# Run it in the namespace of a release named `larder`, and set that release's image and Secrets
# below. docs/backup.md says how to find the revision of the flush.
#
#   sed 's/REVISION/1001/; s/KEYSPACE/default/' charts/larder/examples/undo-flush-job.yaml |
#     kubectl -n larder create -f -
#
# For another node or shard, replace larder-0 in both places. The volume's access mode must be
# ReadWriteOnce, the chart's default.
apiVersion: batch/v1
kind: Job
metadata:
  name: larder-undo-flush
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 3600
  template:
    metadata:
      labels:
        app.kubernetes.io/name: larder-undo-flush
        # The release's NetworkPolicy admits pods with this label.
        larder/client: larder
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The node's user. With an fsGroup, Kubernetes would change the files of the running node.
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      # Only pods on one host can share the volume. If that host has taints, add tolerations.
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  statefulset.kubernetes.io/pod-name: larder-0
      initContainers:
        - name: backup
          image: larder:0.8.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/larder]
          args: [backup, /undo/undo.backup, --from-dir, /data, --before-revision, "REVISION"]
          volumeMounts:
            - name: data
              mountPath: /data
              readOnly: true
            - name: undo
              mountPath: /undo
          resources:
            requests:
              cpu: 100m
              memory: 512Mi
            limits:
              # At least the node's memory limit, here that of production.yaml.
              memory: 4Gi
          securityContext: &restricted
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
      containers:
        - name: restore
          image: larder:0.8.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/larder]
          # Repeat --keyspace for each flushed keyspace.
          args: [restore, /undo/undo.backup, --keyspace, "KEYSPACE"]
          envFrom:
            - configMapRef:
                name: larder-connection
          volumeMounts:
            - name: undo
              mountPath: /undo
            - name: keys
              mountPath: /etc/larder/keys
              readOnly: true
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
            limits:
              # Enough for the largest values of any node.
              memory: 448Mi
          securityContext: *restricted
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-larder-0
        # It takes a copy of the node's data, on the host's disk.
        - name: undo
          emptyDir: {}
        # Only an administrator may restore.
        - name: keys
          secret:
            secretName: larder-keys
            items:
              - {key: ca.crt, path: ca.crt}
              - {key: admin-token, path: admin-token}
