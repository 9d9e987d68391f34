#!/usr/bin/env bash
# Runs the system on this machine with the proxies in the file LIST. GATEWAY, PRICE_PER_GB, PROBE_URL, DEFAULT_SCHEME and CA_FILE
# are optional, and keep their values when a later run leaves them out.
#
#   own-list.sh         starts what is not running, and creates or updates the pool
#   own-list.sh stop    stops everything, and keeps the data
set -euo pipefail
cd "$(dirname "$0")/../.."

# This folder keeps its data between runs, unlike .demo, which demo.sh deletes at each start.
readonly dir=.demo-list programs_dir=.demo-list/bin
. hack/lib/local-system.sh
. hack/demo/demo-build.sh

# The private networks in which the operator accepts proxies. That is safe here, because only the user names proxies.
readonly own_networks=10.0.0.0/8,100.64.0.0/10,127.0.0.0/8,172.16.0.0/12,192.168.0.0/16,::1/128,fc00::/7
readonly vendor_ca=$dir/vendor-ca.pem

is_running() {
    (check_processes && has_leader &&
        "$bin/kubectl" --kubeconfig "$dir/cluster/kubeconfig" get --raw "/apis/$group/$api_version") >/dev/null 2>&1
}

stop_after_failure() {
    show_logs
    printf '\n%sThe demo has not started.%s Its logs are in %s.\n' "$red" "$plain" "$dir/logs" >&2
    stop_processes
}

start_own_operator() {
    local flags=(--allow-proxy-cidrs "$own_networks")
    [ ! -f "$vendor_ca" ] || flags+=(--probe-ca-file "$vendor_ca")
    start_leading_operator "${flags[@]}"
}

start_system() {
    stop_processes
    start_built_control_plane --protect-data
    ensure_namespace crawlers
    kubectl config set-context --current --namespace=crawlers
    start_own_operator
    start_lease_apiserver
}

# Writes the file that the user sources. It adds no Python to the PATH, because the user's own has the spider's
# packages. That Python may lack PyYAML, which crawl_leases needs, so it gets this one package from the demo's.
write_env_file() {
    mkdir -p "$dir/python"
    ln -sfn "$("${python_bin:?}/python" -c 'import yaml; print(yaml.__path__[0])')" "$dir/python/yaml"
    cat >"$dir/env" <<END
# Source this file to use your proxies: it sets up kubectl, its plugins and the Python package crawl_leases.
export KUBECONFIG=$(printf %q "$KUBECONFIG")
export PATH=$(printf %q "$PWD/$bin"):\$PATH
export PYTHONPATH=$(printf %q "$PWD/clients/python/src")\${PYTHONPATH:+:\$PYTHONPATH}:$(printf %q "$PWD/$dir/python")
END
    mkdir -p .demo
    cp "$dir/env" .demo/env
}

create_pool() {
    "$bin/kubectl-px" pool create vendor --from-file="$list" ${PRICE_PER_GB:+"--price-per-gb=$PRICE_PER_GB"} \
        ${PROBE_URL:+"--probe-url=$PROBE_URL"} ${DEFAULT_SCHEME:+"--default-scheme=$DEFAULT_SCHEME"} \
        ${GATEWAY:+"--gateway=$GATEWAY"} "$@"
}

lock_demos
if [ "${1:-}" = stop ]; then
    stop_processes
    [ ! -d "$dir/cluster" ] || echo "Your list, its passwords and what was learned stay in $dir until you delete that folder."
    exit 0
fi

list=${LIST:-}
list=${list/#\~\//$HOME/}
# The value is not shown, because somebody may have put a proxy or a vendor's link there.
if [ ! -f "$list" ] || [ ! -r "$list" ]; then
    fail "LIST must name a readable file, as in: make demo LIST=proxies.txt. A relative path begins in $PWD."
fi

require_tools
ca_file=${CA_FILE:-}
ca_file=${ca_file/#\~\//$HOME/}
if [ -n "$ca_file" ] && ! python3 -c 'import ssl, sys; ssl.create_default_context(cafile=sys.argv[1])' "$ca_file" 2>/dev/null; then
    fail "CA_FILE must name a readable certificate in PEM, which begins with BEGIN CERTIFICATE. A relative path begins in $PWD."
fi
mkdir -p "$dir/logs" "$dir/pids"
chmod 700 "$dir"
build_demo
problems=$(create_pool --dry-run=client 2>&1) || fail "${problems#error: }"

has_new_ca=false
if [ -n "$ca_file" ] && ! cmp -s "$ca_file" "$vendor_ca"; then
    cp "$ca_file" "$vendor_ca"
    has_new_ca=true
fi

if ! is_running; then
    step "Start Kubernetes, the operator and the lease server on loopback"
    trap stop_after_failure EXIT
    start_system >"$dir/logs/setup.log"
    trap - EXIT
elif "$has_new_ca"; then
    step "Restart the operator with your vendor's CA"
    use_control_plane
    stop_process "$dir/pids/proxy-operator"
    start_own_operator >>"$dir/logs/setup.log"
fi
use_control_plane
write_env_file
if "$has_new_ca"; then
    echo "The probes trust this CA until you delete $vendor_ca and restart the demo. Your crawlers have to trust it too."
    # An existing pool shows the failures from before until its next probes. If these fail too, the next step says why.
    kubectl wait --for=condition=Ready --timeout=40s proxypool/vendor -n crawlers >/dev/null 2>&1 || true
fi

step "Put your proxies into the pool vendor, and test them"
create_pool --namespace=crawlers || fail "the pool is not ready. Check the list and your vendor account, or add PROBE_URL=https://… with a page that" \
    "your proxies may request, and repeat the command. The servers run until make demo-stop."

step "Your turn: docs/start/your-list.md goes on from here. Add these lines to the end of the settings.py of your Scrapy project"
cat <<END
    ADDONS = {"crawl_leases.scrapy.Addon": 0}
    CRAWL_LEASES_POOL = "vendor"

To let scrapy and kubectl in your shell find the pool:   source $(printf %q "$PWD")/.demo/env
To serve other programs at http://-:x@127.0.0.1:3128:    kubectl px connect --pool vendor
To see requests, traffic and cost:                       kubectl px top --by site,pool
To stop everything, and keep what was learned:           make -C $(printf %q "$PWD") demo-stop
END
