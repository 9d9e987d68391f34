# Tests the logins of the template squid-per-lease, as docs/reference/logins.md describes them. It plays the operator and
# two leases, whose bindings have the tokens 1 and 2. A list tells the machine which tokens are still live.
# template.sh sources this file, and defines `lease_key`, `uid` and `fetch`.
# shellcheck shell=bash disable=SC2154,SC2034

# sign PART ...: prints the HMAC of the parts, joined by newlines, in hexadecimal.
sign() {
    local IFS=$'\n'
    printf %s "$*" | openssl dgst -sha256 -hmac "$lease_key" -r | cut -c1-64
}

# login_of TOKEN, or login_of probe HOST: prints USER:PASSWORD.
login_of() {
    local digits
    if [ "$1" = probe ]; then
        digits=$(sign probe "$uid" "$2")
    else
        digits=$(sign binding "$uid" "$1")
    fi
    echo "$1.$uid.${digits:0:12}:${digits:12:32}"
}

# send_list SERIAL: tells the machine that binding 1 has ended, and that binding 2 is live.
send_list() {
    local list="{\"proxyUID\": \"$uid\", \"serial\": $1, \"bindings\": {\"lastToken\": 2, \"liveTokens\": [2]}}"
    expect "the machine takes list $1" "$1 $(sign serial "$1")" "$(fetch logins.invalid --request-target http://logins.invalid/list \
        --proxy-user "$(login_of probe logins.invalid)" -X PUT --data-binary "$(sign list "$list")"$'\n'"$list")"
}

# has_answer STATUS TOKEN: whether both a plain request and a tunnel get this status with the token's login.
has_answer() {
    local statuses
    statuses=$(fetch shop.example.com --proxy-user "$(login_of "$2")" -o /dev/null -w '%{http_code} ')
    statuses+=$(fetch shop.example.com --proxy-user "$(login_of "$2")" -o /dev/null -w '%{http_connect} ' --proxytunnel)
    [ "${statuses//refused/}" = "$1 $1 " ]
}

expect_ended_binding() {
    has_answer 407 1 || fail "the login of the ended binding does not get 407"
    has_answer 200 2 || fail "the login of the live binding does not work"
    expect "a probe passes" "$address" "$(fetch shop.example.com --proxy-user "$(login_of probe shop.example.com)" --proxytunnel | jq -r .client)"
    echo "ok: only the ended binding is refused"
}

end_a_binding() {
    step "End a binding"
    has_answer 200 1 || fail "the login does not work before its binding ends"
    send_list 1
    wait_until 60 "the refusal of the login" has_answer 407 1
    expect_ended_binding
}

# The checks that all templates share use the binding that stays.
IFS=: read -r user password <<<"$(login_of 2)"
