{{- /*
Generates the token. A random value in a template would change with each sync of Argo CD, so a Job writes it, once. The
Secret is no part of the release: no rollback, pruning or uninstall touches it.
*/ -}}
{{- $secret := include "holdfast.generatedSecret" . }}
{{- if and $secret (not (dig "data" "token" "" (lookup "v1" "Secret" .Release.Namespace $secret))) }}
{{- $name := printf "%s-create-token" (include "holdfast.name" .) }}
{{- /*
As hooks, these objects leave no permissions behind and stay out of rollbacks. They are ordinary objects where hooks may not
run: without a cluster, which alone knows kinds, and where the configuration check does not run either. Nodes then wait
for the Secret.
*/}}
{{- $isHook := and (.Capabilities.APIVersions.Has "v1/Secret") .Values.checks.config (not (and .Values.extraObjects .Values.image.pullSecrets)) }}
{{- $jobHook := ternary (include "holdfast.hook" (list "pre-install,pre-upgrade" -2) | fromYaml) dict $isHook }}
{{- $hook := ternary (omit (include "holdfast.hook" (list "pre-install,pre-upgrade" -3) | fromYaml) "helm.sh/hook-output-log-policy") dict $isHook }}
{{- $nodesAccount := lookup "v1" "ServiceAccount" .Release.Namespace (include "holdfast.serviceAccount" . | default "default") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list . $hook) }}
automountServiceAccountToken: false
{{- include "holdfast.fields" (list 0 (pick $nodesAccount "imagePullSecrets")) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list . $hook) }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $secret }}], verbs: [get, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list . $hook) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
{{- $pod := include "holdfast.tokenPod" (dict "root" . "secret" $secret "account" $name) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A Job's pod is immutable, so the name of one that stays changes with it. */}}
  name: {{ $name }}{{ if not $isHook }}-{{ sha256sum $pod | trunc 6 }}{{ end }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list . $jobHook) }}
spec:
  {{- if $isHook }}
  backoffLimit: 2
  ttlSecondsAfterFinished: 86400
  {{- end }}
  template:
    {{- $pod | nindent 4 }}
{{- end }}

{{- define "holdfast.tokenPod" -}}
metadata:
  {{- /* An injected proxy can keep a Job from ending, and this one calls only the Kubernetes API. */}}
  {{- include "holdfast.jobPodMetadata" (list .root "create-token" (dict "sidecar.istio.io/inject" "false" "linkerd.io/inject" "disabled")) | nindent 2 }}
spec:
  {{- include "holdfast.jobPod" .root | nindent 2 }}
  serviceAccountName: {{ .account }}
  containers:
    - name: holdfastd
      {{- include "holdfast.containerBasics" .root | nindent 6 }}
      command: [holdfastd]
      args: [create-token, {{ .secret }}, --namespace={{ .root.Release.Namespace }}]
      terminationMessagePolicy: FallbackToLogsOnError
      resources:
        {{- include "holdfast.jobResources" .root | nindent 8 }}
      volumeMounts:
        - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
  volumes:
    - name: account
      projected:
        sources:
          - serviceAccountToken: {path: token, expirationSeconds: 600}
          - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
