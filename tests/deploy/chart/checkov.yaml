# Intended findings of checkov, with places and reasons. The gate fails on any other finding, and on
# entries here that checkov no longer finds.
#
# `larder` has the default values, `larder-memory` neither persistence nor RBAC, and
# `larder-daemonset` mode daemonset with the init container. `...-check` is the pod of `helm test`,
# and `larder-client` the example pod of a client.
- check: CKV_K8S_11
  what: CPU limits should be set
  where:
    - StatefulSet larder
    - StatefulSet larder-memory
    - DaemonSet larder-daemonset
    - Pod larder-check
    - Pod larder-memory-check
    - Pod larder-daemonset-check
    - Pod larder-client
  reason: >-
    A CPU limit pauses a node during bursts, heartbeats included, and so causes elections. The
    request reserves what it needs.
- check: CKV_K8S_15
  what: Image pull policy should be Always
  where:
    - StatefulSet larder
    - StatefulSet larder-memory
    - DaemonSet larder-daemonset
    - Pod larder-check
    - Pod larder-memory-check
    - Pod larder-daemonset-check
    - Pod larder-client
  reason: >-
    Release tags do not move, and a restarting node must not depend on a registry.
    image.pullPolicy changes it.
- check: CKV_K8S_43
  what: Image should use digest
  where:
    - StatefulSet larder
    - StatefulSet larder-memory
    - DaemonSet larder-daemonset
    - Pod larder-check
    - Pod larder-memory-check
    - Pod larder-daemonset-check
    - Pod larder-client
  reason: Users build and push the image, so only they know its digest. image.digest sets it.
- check: CKV_K8S_38
  what: Ensure that service account tokens are only mounted where necessary
  where:
    - StatefulSet larder
    - DaemonSet larder-daemonset
  reason: >-
    The first node makes the Secret with the keys. In mode statefulset, the nodes also read their
    own StatefulSet, to tell a restart from a scale-down. rbac.create=false removes the token.
- check: CKV_K8S_8
  what: Liveness probe should be configured
  where:
    - Pod larder-check
    - Pod larder-memory-check
    - Pod larder-daemonset-check
    - Pod larder-client
  reason: The pod runs one command and ends, so there is nothing to probe.
- check: CKV_K8S_9
  what: Readiness probe should be configured
  where:
    - Pod larder-check
    - Pod larder-memory-check
    - Pod larder-daemonset-check
    - Pod larder-client
  reason: The pod serves no requests.
- check: CKV2_K8S_6
  what: Minimize the admission of pods which lack an associated NetworkPolicy
  where:
    - Pod larder-check
    - Pod larder-memory-check
    - Pod larder-daemonset-check
    - Pod larder-client
  reason: The pod listens on no port.
- check: CKV2_K8S_6
  what: Minimize the admission of pods which lack an associated NetworkPolicy
  where:
    - Pod larder-daemonset
  reason: >-
    NetworkPolicies do not apply to the host's network. The notes say that the machines' firewall
    must protect port 7401.
- check: CKV_K8S_19
  what: Containers should not share the host network namespace
  where:
    - DaemonSet larder-daemonset
  reason: Mode daemonset uses the machines' network. The notes say that the namespace must allow it.
- check: CKV_K8S_25
  what: Minimize the admission of containers with added capability
  where:
    - DaemonSet larder-daemonset
  reason: >-
    The optional init container gives the machine's directory to the node's user. CHOWN is its
    only capability.
