#!/bin/sh
# Replaces the outdated pods of kubernetes.yaml, and waits until all pods are ready: sh kubernetes-update.sh [SECONDS]
# It evicts the pods, so Kubernetes refuses to stop a ready one while another is not ready. You may interrupt and repeat it.
set -eu
end=$(($(date +%s) + ${1:-3600}))
refusal=
while [ "$(date +%s)" -lt "$end" ]; do
    state=$(kubectl get statefulset raftkit -o go-template='{{if eq .metadata.generation (or .status.observedGeneration 0)}}
        {{- .metadata.namespace}} {{.status.updateRevision}} {{.spec.replicas}} {{or .status.updatedReplicas 0}} {{or .status.readyReplicas 0}}{{end}}')
    if [ -n "$state" ]; then # else the controller has not seen the last change yet
        set -- $state
        namespace=$1 revision=$2 wanted=$3 updated=$4 ready=$5
        if [ "$updated" = "$wanted" ] && [ "$ready" = "$wanted" ]; then
            echo "all $wanted pods are up to date and ready"
            exit 0
        fi
        outdated=$(kubectl get pods -l "app=raftkit,controller-revision-hash!=$revision" -o go-template='{{range .items}}
            {{- if not .metadata.deletionTimestamp}}{{.metadata.name}}/{{.metadata.uid}} {{end}}{{end}}')
        for pod in $outdated; do
            name=${pod%/*} uid=${pod#*/}
            if refusal=$(printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"},
                    "deleteOptions": {"preconditions": {"uid": "%s"}}}' "$name" "$uid" |
                kubectl create --raw "/api/v1/namespaces/$namespace/pods/$name/eviction" -f - 2>&1 >/dev/null); then
                echo "replacing $name"
                break
            fi
            case $refusal in *TooManyRequests* | *Conflict* | *NotFound*) ;; *) echo "$refusal" >&2 && exit 1 ;; esac
        done
    fi
    sleep 2
done
echo "the update is not finished; see: kubectl get pods -l app=raftkit. $refusal" >&2
exit 1
