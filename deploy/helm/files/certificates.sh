# Issues a certificate for each argument SECRET:ROLE:NAME, and stores it in that secret. The
# authority is made once, and kept in the secret $NAME-authority.
authority_secret=$NAME-authority
secrets=/api/v1/namespaces/$POD_NAMESPACE/secrets

# Sends the file `secret` with the method $1 to the path $2.
send() {
    api "$1" "$2" --retry 5 --data-binary @$work/secret
}

fail() {
    echo "secret $1 was not stored: $(refusal)" >&2
    exit 1
}

# Argo CD takes a secret with the release's label for its own, and would delete it.
annotations='"annotations": {"argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
                             "argocd.argoproj.io/compare-options": "IgnoreExtraneous"}'

# Writes the file `secret`: the secret $1, with the certificate $2, its key $3 and the authority.
describe() {
    cat >$work/secret <<END
{"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
 "metadata": {"name": "$1", "labels": {"app.kubernetes.io/instance": "$RELEASE"}, $annotations},
 "data": {"tls.crt": "$(base64 -w0 "$2")", "tls.key": "$(base64 -w0 "$3")",
          "ca.crt": "$(base64 -w0 "$authority/ca.pem")"}}
END
}

authority=/etc/mneme/authority
if [ -e $authority/ca.key ]; then
    # Release 0.3.0 made it without them.
    echo "{\"metadata\": {$annotations}}" >$work/secret
    send PATCH "$secrets/$authority_secret"
    [ "$status" = 200 ] || fail "$authority_secret"
else
    # A new authority would cut off all who have a certificate of the old one.
    sets=/apis/apps/v1/namespaces/$POD_NAMESPACE/statefulsets
    for trace in "$secrets/$NAME-admin" "$sets/$NAME-meta"; do
        api GET "$trace" --retry 5
        case $status in
        404) continue ;;
        200) echo "the secret $authority_secret is missing, but ${trace##*/} exists: restore it with" \
            "\`kubectl create secret tls $authority_secret --cert ca.pem --key ca.key\`" >&2 ;;
        *) echo "cannot tell whether ${trace##*/} exists: $(refusal)" >&2 ;;
        esac
        exit 1
    done
    authority=$work/authority
    rm -rf $authority
    mneme cert init $authority
    describe "$authority_secret" $authority/ca.pem $authority/ca.key
    # An authority that exists is never replaced. The job's next pod mounts it.
    send POST "$secrets"
    [ "$status" = 201 ] || fail "$authority_secret"
fi

for principal in "$@"; do
    secret=${principal%%:*} name=${principal##*:} role=${principal#*:}
    out=$work/$secret
    mneme cert issue "$name" --role "${role%:*}" --days "$DAYS" --authority $authority --out "$out"
    describe "$secret" "$out/cert.pem" "$out/key.pem"
    send POST "$secrets"
    [ "$status" != 409 ] || send PUT "$secrets/$secret"
    case $status in 200 | 201) ;; *) fail "$secret" ;; esac
done
