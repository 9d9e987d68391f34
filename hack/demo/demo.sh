#!/usr/bin/env bash
# Starts the whole system on this machine, and shows a crawl that meets a rate limit and a ban. Ends with an error if a step has
# an unexpected result.
#
#   demo.sh         everything keeps running afterwards; with DEMO_ONESHOT=1 it is stopped
#   demo.sh stop    stops everything
#
# DEMO_PROGRAMS names a folder with programs that are built already, such as target/debug.
set -euo pipefail
cd "$(dirname "$0")/../.."

# Relative, so that the printed commands are short.
readonly dir=.demo programs_dir=.demo/bin
. hack/lib/local-system.sh
. hack/demo/demo-build.sh

# The demo crawls one site, and leaves the other untouched for the README and the tutorial.
readonly site=news.example.org tutorial_site=shop.example.com
readonly progress=$dir/progress old_vm_login=$dir/old-vm.login
# The timeout of each wait, in seconds. Only a broken demo reaches it.
readonly patience=180
# The exit status after Ctrl-C.
readonly interrupted=130

finish() {
    local status=$?
    if [ "$status" -ne 0 ] && [ "$status" -ne "$interrupted" ]; then
        show_logs
        printf '\n%sThe demo has failed.%s Its logs are in %s.\n' "$red" "$plain" "$dir/logs" >&2
    fi
    if [ "$status" -ne 0 ] || [ "${DEMO_ONESHOT:-}" = 1 ]; then
        stop_all || true
    fi
    exit "$status"
}

# --- Setup -------------------------------------------------------------------------------------

# Starts a machine behind the back of the operator, for the tutorial to add later. Sets old_vm to its address.
start_old_vm() {
    local instances=http://127.0.0.1:$cloud_port/v1/zones/local-a/instances password
    password=$(python3 -c 'import secrets; print(secrets.token_hex(16))')
    (umask 077 && printf 'username=me\npassword=%s\n' "$password" >"$old_vm_login")
    wait_until "$patience" "the start of the mock cloud" grep -q '^listening on' "$dir/logs/mock-cloud.log"
    call_cloud "$instances" -H 'Content-Type: application/json' --data @- <<END
{"name": "old-vm", "port": 3128, "auth": {"username": "me", "password": "$password"}}
END
    wait_until "$patience" "the start of the tutorial's machine" read_old_vm "$instances/old-vm"
}

call_cloud() {
    curl --silent --show-error --fail --noproxy '*' "$@"
}

# read_old_vm URL: sets old_vm to the instance's address, and fails while it has none.
read_old_vm() {
    old_vm=$(call_cloud "$1" | grep -oP '"ip":"\K[^"]+')
}

# Starts the Prometheus of docs/start/autoscaling.md, and names it in a file for the operator. Sets prometheus to its URL.
start_prometheus() {
    start prometheus python3 hack/demo/scripted_prometheus.py "$dir/prometheus-port"
    wait_until "$patience" "the start of the scripted Prometheus" test -s "$dir/prometheus-port"
    prometheus=http://127.0.0.1:$(cat "$dir/prometheus-port")
    printf 'sources:\n- {name: main, url: "%s"}\n' "$prometheus" >"$dir/metric-sources.yaml"
}

start_system() {
    local address
    start_built_control_plane
    start site python3 hack/demo/web_site.py "$dir/site-port"
    wait_until "$patience" "the start of the web site" test -s "$dir/site-port"
    address=127.0.0.1:$(cat "$dir/site-port")
    connect_to=("$site=$address" "$tutorial_site=$address")
    start_mock_cloud
    start_old_vm
    start_prometheus
    start_leading_operator "${mock_cloud_flags[@]}" --allow-proxy-cidrs "$old_vm/32" --metric-sources "$dir/metric-sources.yaml"
    # By default, a site has to refuse an exit for two minutes before that counts as a ban.
    start_lease_apiserver --lease-ban-after=10s
}

create_accounts() {
    kubectl create namespace crawlers
    kubectl config set-context --current --namespace=crawlers
    open_namespace crawlers
    kubectl create serviceaccount crawler
    kubectl create serviceaccount intern
    kubectl create rolebinding crawler-leases --clusterrole=crawl-leaser --serviceaccount=crawlers:crawler
    kubeconfig_with_token "$dir/crawler.kubeconfig" "$(kubectl create token crawler --duration=24h)" crawlers
}

write_env_file() {
    cat >"$dir/env" <<END
# Source this file to use the demo's cluster as its administrator, in the namespace crawlers.
export KUBECONFIG=$(printf %q "$KUBECONFIG")
# kubectl, its plugins, and a Python that has requests and crawl_leases
export PATH=$(printf %q "$PWD/$bin:$python_bin"):\$PATH
export PYTHONPATH=$(printf %q "$PWD/clients/python/src")
# The address of the machine that the tutorial adds as an External proxy
export OLD_VM=$old_vm
# Sets the load that the demo's Prometheus reports: a number, empty or fail
set_load() { curl --silent --show-error --fail-with-body --noproxy '*' -X PUT --data-raw "\$*" $prometheus/load; }
END
}

# --- Conditions --------------------------------------------------------------------------------

# has OBJECT FIELD [PATTERN]: whether the field matches the pattern. Without one, whether it is set.
has() {
    [[ $(kubectl get "$1" -o jsonpath="{$2}") =~ ^${3:-.+}$ ]]
}

progress_has_lines() {
    [ "$(wc -l <"$progress")" -ge "$1" ]
}

# show_progress NUMBER: prints the crawler's next lines as they come.
lines_shown=0
show_progress() {
    for _ in $(seq "$1"); do
        lines_shown=$((lines_shown + 1))
        wait_until "$patience" "the progress of the crawl" progress_has_lines "$lines_shown"
        sed -n "${lines_shown}p" "$progress"
    done
}

skip_progress() {
    lines_shown=$(wc -l <"$progress")
}

# --- The story ---------------------------------------------------------------------------------

create_a_pool() {
    step "A pool comes up: the operator creates three proxies in the mock cloud and tests them"
    run kubectl apply -f config/samples/proxypool.yaml
    wait_until "$patience" "three proxies that accept leases" has leasedemand/eu .status.leasable 3
    run kubectl get proxies
}

take_a_lease() {
    step "The ServiceAccount crawler leases a proxy, and the site sees that proxy's exit IP"
    run "proxy=\$(kubectl create lease first --pool eu --site $site -o url --as system:serviceaccount:crawlers:crawler)"
    run "curl -sS --fail -x \"\$proxy\" http://$site/"
    run kubectl delete proxylease first

    step "RBAC refuses an account that has no permission to lease"
    run_refused Forbidden kubectl create lease --pool eu --as system:serviceaccount:crawlers:intern
}

meet_the_rate_limit() {
    step "A crawl starts too fast for $site. The lease server learns the site's limit, and the crawl settles at it"
    : >"$progress"
    start crawler env KUBECONFIG="$dir/crawler.kubeconfig" PYTHONPATH=clients/python/src \
        "$python_bin/python" hack/demo/crawler.py "http://$site/" "$progress"
    show_progress 4
    wait_until "$patience" "the learned rate" has proxysites '.items[*].status.learnedRequestsPerSecond'
    run kubectl get proxysites
}

get_banned() {
    step "The crawler follows a trap link, and the site bans that exit. Pauses do not help, so it cools down, and the crawl goes on"
    skip_progress
    kill -USR1 "$(cat "$dir/pids/crawler")"
    show_progress 2
    wait_until "$patience" "the cooldown" has proxycooldowns '.items[*].spec.exitIP'
    run kubectl get proxycooldowns
}

grow_the_pool() {
    step "The crawler waits for more exits, so an AutoScaler grows the pool"
    run kubectl apply -f hack/demo/autoscaler.yaml
    wait_until "$patience" "five proxies that accept leases" has leasedemand/eu .status.leasable 5
    run kubectl get proxypools
    skip_progress
    show_progress 2
    stop_process "$dir/pids/crawler"
    tail -n 1 "$progress"
    # If the crawler had to be killed, its leases would keep the exits for some minutes.
    kubectl delete proxyleases --all >/dev/null
}

# --- Main --------------------------------------------------------------------------------------

lock_demos
if [ "${1:-}" = stop ]; then
    stop_all
    exit 0
fi

trap finish EXIT
trap 'exit "$interrupted"' INT TERM
reset_dir >/dev/null

step "Start Kubernetes, the operator, the lease server, a mock cloud and a web site, all on loopback"
build_demo
start_system >"$dir/logs/setup.log"
create_accounts >>"$dir/logs/setup.log"
write_env_file
echo "Everything runs, after $SECONDS s."

create_a_pool
take_a_lease
meet_the_rate_limit
get_banned
grow_the_pool

if [ "${DEMO_ONESHOT:-}" != 1 ]; then
    step "Your turn: everything keeps running, and the README, docs/start/tutorial.md and docs/start/autoscaling.md go on from here"
    cat <<END
To set up kubectl, its plugins and Python in your shell:   source $dir/env
To see the pool, the ban and the rate in your browser:     kubectl px dashboard
To stop everything:                                        make demo-stop
END
fi
