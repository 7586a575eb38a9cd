# An application's pod with a Redis client: a manifest of your own, not values. It takes the address
# from the ConfigMap and the password from the Secret of a release named `larder`. Run it in the
# release's namespace, because a pod can only read these there.
#
#   kubectl -n larder apply -f charts/larder/examples/application-pod.yaml
#   kubectl -n larder logs application          # OK
apiVersion: v1
kind: Pod
metadata:
  name: application
  labels:
    app.kubernetes.io/name: application
    # The release's NetworkPolicy admits pods with this label.
    larder/client: larder
spec:
  # A NetworkPolicy may admit a new pod only after some seconds.
  restartPolicy: OnFailure
  automountServiceAccountToken: false
  # Otherwise a Service named larder sets LARDER_PORT and similar variables here.
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: application
      image: redis:8
      # The URL begins with rediss:// if the release requires TLS.
      command: [redis-cli, -e, -u, $(LARDER_REDIS_URL), --cacert, /etc/larder/keys/ca.crt]
      args: [set, greeting, hello from an application]
      envFrom:
        - configMapRef:
            name: larder-connection
      env:
        # The environment variable that redis-cli reads. gRPC clients send the same text as a token.
        - name: REDISCLI_AUTH
          valueFrom:
            secretKeyRef:
              name: larder-keys
              key: password
      volumeMounts:
        - name: keys
          mountPath: /etc/larder/keys
          readOnly: true
      resources:
        requests:
          cpu: 10m
          memory: 32Mi
        limits:
          memory: 64Mi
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
        # Or the Secret in tls.existingSecret or keys.existingSecret.
        secretName: larder-keys
        items: [{key: ca.crt, path: ca.crt}]
