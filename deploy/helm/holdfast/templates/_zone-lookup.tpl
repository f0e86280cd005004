{{- /*
Before Kubernetes 1.35, pods do not get their machine's zone label, so an init container copies it. The kubelet resolves
a container's variables when it starts that container, so the script waits until the kubelet has seen the label.
*/ -}}

{{- define "holdfast.zoneLookupContainer" -}}
name: zone-lookup
{{ toYaml (set (include "holdfast.containerBasics" . | fromYaml) "image" .Values.zoneLookup.image) }}
command:
  - sh
  - -ec
  - |
    zone=$(kubectl get node "$MACHINE" --output='jsonpath={.metadata.labels.topology\.kubernetes\.io/zone}')
    if [ -z "$zone" ]; then
      echo "The machine $MACHINE has no label topology.kubernetes.io/zone." >&2
      exit 1
    fi
    kubectl label pod "$POD" --overwrite "topology.kubernetes.io/zone=$zone"
    until [ "$(cat /var/run/secrets/kubernetes.io/serviceaccount/zone)" = "$zone" ]; do sleep 1; done
env:
  - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
resources:
  {{- include "holdfast.jobResources" . | nindent 2 }}
volumeMounts:
  - {name: zone-lookup, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end }}

{{- /* The account's credentials, for that container only, and the pod's label. */ -}}
{{- define "holdfast.zoneLookupVolume" -}}
name: zone-lookup
projected:
  sources:
    - serviceAccountToken: {path: token, expirationSeconds: 600}
    - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
    - downwardAPI:
        items:
          - {path: namespace, fieldRef: {fieldPath: metadata.namespace}}
          - {path: zone, fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
{{- end }}
