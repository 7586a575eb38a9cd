# A client pod: a manifest of your own, not values. It finds the cluster through the ConfigMap and
# the Secret of a release named `larder`, and needs no flags. Run it in the release's namespace,
# because a pod can only read these there.
#
#   kubectl -n larder apply -f charts/larder/examples/client-pod.yaml
#   kubectl -n larder logs larder-client          # hello from a pod
apiVersion: v1
kind: Pod
metadata:
  name: larder-client
  labels:
    app.kubernetes.io/name: larder-client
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
  initContainers:
    - name: set
      image: larder:0.8.0
      imagePullPolicy: IfNotPresent
      command: [/usr/local/bin/larder]
      args: [set, greeting, hello from a pod]
      envFrom:
        - configMapRef:
            name: larder-connection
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
  containers:
    - name: get
      image: larder:0.8.0
      imagePullPolicy: IfNotPresent
      command: [/usr/local/bin/larder]
      args: [get, greeting]
      envFrom:
        - configMapRef:
            name: larder-connection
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
