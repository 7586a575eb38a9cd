# A daily backup to an object store: a manifest of your own, not values. It is for a release named
# `larder`, and needs a Secret with the settings of rclone, which knows some 70 stores:
#
#   kubectl -n larder create secret generic object-store \
#     --from-literal=RCLONE_CONFIG_STORE_TYPE=s3 \
#     --from-literal=RCLONE_CONFIG_STORE_PROVIDER=AWS \
#     --from-literal=RCLONE_CONFIG_STORE_REGION=eu-central-1 \
#     --from-literal=RCLONE_CONFIG_STORE_ACCESS_KEY_ID=... \
#     --from-literal=RCLONE_CONFIG_STORE_SECRET_ACCESS_KEY=...
#   kubectl -n larder apply -f charts/larder/examples/backup-to-object-store.yaml
#
# The file is copied only once it is complete. Let the bucket's lifecycle rules delete old backups.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: larder-backup-to-object-store
  labels:
    app.kubernetes.io/name: larder-backup-to-object-store
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # Ends a pod that cannot start or never ends, because no other backup begins before that.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels:
            app.kubernetes.io/name: larder-backup-to-object-store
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
            fsGroup: 65532
            seccompProfile:
              type: RuntimeDefault
          initContainers:
            - name: backup
              image: larder:0.8.0
              imagePullPolicy: IfNotPresent
              command: [/usr/local/bin/larder]
              # A directory: the file is named by the time.
              args: [backup, /backups]
              envFrom:
                - configMapRef:
                    name: larder-connection
              volumeMounts:
                - name: backups
                  mountPath: /backups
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
              securityContext: &restricted
                allowPrivilegeEscalation: false
                capabilities:
                  drop: [ALL]
                readOnlyRootFilesystem: true
                runAsNonRoot: true
                seccompProfile:
                  type: RuntimeDefault
          containers:
            - name: copy
              image: rclone/rclone:1.73.3
              imagePullPolicy: IfNotPresent
              # `store` is the name in the variables of the Secret, and `my-bucket` the bucket.
              args: [copy, /backups, "store:my-bucket/larder", --include, "*.backup"]
              env:
                - name: RCLONE_CONFIG
                  value: /tmp/rclone.conf
              envFrom:
                - secretRef:
                    name: object-store
              volumeMounts:
                - name: backups
                  mountPath: /backups
                - name: tmp
                  mountPath: /tmp
              resources:
                requests:
                  cpu: 100m
                  memory: 128Mi
                limits:
                  memory: 512Mi
              securityContext: *restricted
          volumes:
            - name: backups
              emptyDir: {}
            - name: tmp
              emptyDir: {}
            # Only an administrator may read everything.
            - name: keys
              secret:
                secretName: larder-keys
                items:
                  - {key: ca.crt, path: ca.crt}
                  - {key: admin-token, path: admin-token}
