# Copies all databases of a Redis server: a manifest of your own, not values. Run it in the
# namespace of a release named `larder`, and set that release's image and Secret, and the source's
# address and password, below. docs/migrating.md explains the flags and the exit codes.
#
#   kubectl -n larder create -f charts/larder/examples/import-job.yaml
#   kubectl -n larder wait job/larder-import --for='jsonpath={.status.conditions}' --timeout=1h
#   kubectl -n larder logs job/larder-import
#   kubectl -n larder get job/larder-import    # Complete, or Failed
apiVersion: batch/v1
kind: Job
metadata:
  name: larder-import
spec:
  # An import that has stopped to spare its source must not start again by itself.
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: larder-import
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
      containers:
        - name: import
          image: larder:0.8.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/larder]
          args: [import, --all, "redis://shop-redis-master:6379"]
          env:
            - name: LARDER_IMPORT_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: shop-redis
                  key: redis-password
          envFrom:
            - configMapRef:
                name: larder-connection
          volumeMounts:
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
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
      volumes:
        - name: keys
          secret:
            secretName: larder-keys
            items:
              - {key: ca.crt, path: ca.crt}
              - {key: token, path: token}
