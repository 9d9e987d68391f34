"""The groups of tests. `make test` runs the group `main`, and `make test-all` runs all of them.

A group has regular expressions for the names that `make test-list` prints, each with what these tests need. A test
belongs to the first group that matches it, or else to `main`. It has the needs of all expressions that match it.
"""

from .needs import debian, ipv6, namespaces, newest_node, npm_packages, nss_wrapper, oldest_scrapy, pinned, program
from .selection import MAIN, Groups

OPERATOR = "^proxy-operator/integration::"
LEASES = "^lease-apiserver/integration::"
LIBRARY = "^aggregated-api/integration::"
PYTHON = "^python/cluster::"

CHROMIUM = debian("chromium")
GO = program("go")
PINNED_KUBERNETES = pinned("kube-apiserver", "kube-controller-manager", "kubectl", "helm")
NETWORK_NAMESPACES = [debian("iproute2", program("ip")), program("unshare"), namespaces]
PROMETHEUS = debian("prometheus")
REDIS = debian("redis-server")

#: These ordinary programs run in `make test`.
MAIN_PROGRAMS = [
    "job_folder.py-SIGINT-rate-limit",
    "spiders/login.py-banned-exit",
    "requests_account.py-healthy",
    "aiohttp_files.py-banned-exit",
]

GROUPS: Groups = {
    # Ordinary programs get the same results with our clients as through one plain proxy.
    "ordinary": {
        PYTHON + rf"test_ordinary_\w+::(?!.*({'|'.join(MAIN_PROGRAMS)}))": [],
        PYTHON + r"test_ordinary_\w+::.*\.mjs": [npm_packages],
    },
    # Some crawls run again with the oldest Scrapy that the client declares.
    "oldest-scrapy": {
        PYTHON + "test_scrapy_oldest::": [oldest_scrapy],
    },
    # Browsers crawl through leased proxies, and show the dashboard.
    "browsers": {
        PYTHON + "test_dashboard::(?!test_only_the_printed_url)": [CHROMIUM],
        PYTHON + "test_five_crawls::": [CHROMIUM, npm_packages],
        PYTHON + r"\w+::\w*(browser|chromium)": [CHROMIUM],
        PYTHON + r"test_nodejs(_newest)?::.*-chromium\]": [CHROMIUM],
    },
    # The npm package, and the recipes for Node.js.
    "node": {
        PYTHON + r"\w+::\w*_(in|for)_node": [npm_packages],
        PYTHON + "test_nodejs(_newest|_failures|_blocks|_guest)?::": [npm_packages],
        PYTHON + "test_crawlee_robots::.*in_node": [npm_packages],
        PYTHON + "test_nodejs_newest::": [newest_node],
    },
    # The recipes for Go, Java and Redis.
    "other-clients": {
        PYTHON + r".*(-go\]|test_go_|_in_go|_colly)": [GO],
        PYTHON + ".*_for_java": [debian("default-jdk-headless", program("javac"))],
        PYTHON + ".*_in_redis": [REDIS],
    },
    # Real proxy servers with our cloud-init templates, and real rate limiters.
    "proxy-servers": {
        OPERATOR + "(cloud_init|proxy_servers)::squid": [debian("squid")],
        OPERATOR + "(cloud_init|proxy_servers)::tinyproxy": [debian("tinyproxy")],
        OPERATOR + "(cloud_init|proxy_servers)::dante": [
            debian("dante-server", program("danted")),
            debian("libnss-wrapper", nss_wrapper),
        ],
        OPERATOR + "proxy_servers::microsocks": [debian("microsocks")],
        OPERATOR + "cloud_init::.*_denies_private_addresses": NETWORK_NAMESPACES,
        "^own-list$": [debian("tinyproxy"), *NETWORK_NAMESPACES],
        PYTHON + ".*nginx": [debian("nginx")],
        PYTHON + ".*haproxy": [debian("haproxy")],
    },
    # Queries, alerts and autoscalers on real metrics servers.
    "prometheus": {
        "::real_prometheus::|::promtool_": [PROMETHEUS],
        OPERATOR + "monitoring::real_prometheus::": [debian("jq")],
        OPERATOR + "autoscaler::closed_loop::": [PROMETHEUS, debian("victoria-metrics")],
        OPERATOR + "autoscaler::queue::": [PROMETHEUS, REDIS, debian("prometheus-redis-exporter")],
    },
    # Other people's emulators check our requests to the clouds.
    "cloud-emulators": {
        OPERATOR + "provider_contract::prism::": [npm_packages],
        OPERATOR + "provider_contract::ec2_moto::": [],
    },
    # Comparisons with the servers and clients of Kubernetes.
    "conformance": {
        "^aggregated-api/conformance|go_sample_apiserver": [PINNED_KUBERNETES, pinned("sample-apiserver")],
        "^aggregated-api/clients": [PINNED_KUBERNETES],
        "::an_older_kubectl": [pinned("kubectl-1.32")],
        "::client_go(::|_applies)|::gitops::": [GO],
        LIBRARY + "(admission|apply::differential)::": [PINNED_KUBERNETES],
        OPERATOR + "hpa_baseline::": [PINNED_KUBERNETES],
    },
    # The chart is installed, and the libraries compile as their users get them.
    "install": {
        OPERATOR + "install::": NETWORK_NAMESPACES,
        OPERATOR + "chart::sidecar::pods_": [PINNED_KUBERNETES],
        "^oldest-kubernetes": [program("micromamba"), pinned("kubectl", "helm"), *NETWORK_NAMESPACES],
        "/alone$": [],
    },
    # Servers are killed at many moments.
    "crashes": {
        OPERATOR + "crash_(calls|two_clouds)::": [],
        OPERATOR + "fleet::the_owner_": [],
        LEASES + "control_plane::replicas::kills::": [],
        PYTHON + r"test_(outage|exact_counts)::": [],
        PYTHON + "test_fallback::test_a_budget_holds": [],
        PYTHON + r"\w+::test_a_(hostile_site_and_a_restart|ceiling_holds_while|lease_serves_in_an_outage)": [],
    },
    # Crawls of sites with unusual behaviour. They need much processor time.
    "more-crawls": {
        PYTHON + "test_(crawlee_robots|false_bans|gevent|pasted_rules|redirects|scrapy_settings|vendor_list)::": [],
        PYTHON + r"test_scrapy_handlers::(?!test_an_unknown_named|test_a_rule_reads.*\[asyncio)": [],
        PYTHON + "test_(seeded|proxy)_failures::": [],
        PYTHON + r"test_(challenges|redirect_hops)::(?!.*\[(requests|3-1-cloudflare-challenge-cookie))": [],
        PYTHON + "test_scrapy_machinery::": [],
        PYTHON + r"test_(deadline|own_waits|permanent_failures)::(?!.*\[requests\]|test_more_sessions)": [],
        PYTHON + "test_subdomains::(?!test_most_pages)": [],
        PYTHON + r"test_adapters::test_a_refusal_at_a_gateway(?!.*\[(requests|aiohttp)\])": [],
        PYTHON + "test_pool_create::(?!test_the_kind|test_three_commands)": [],
        PYTHON + r"test_gateways::(?!.*(for_good\[https|refused_connections.*\[https))": [],
        PYTHON + "test_blocked_crawls::(?!test_no_page_is_lost.*imperva|test_the_server_learns)": [],
        PYTHON + "test_curl_cffi::(?!test_all_pages_come|test_no_argument)": [],
        PYTHON + r"test_forwarder_blocks::(?!.*\[imperva\]|test_a_post)": [],
        PYTHON + r"test_logged_in::(?!test_it_does_not_give_way.*\[requests-None|.*\[requests-\{\}|test_other)": [],
        PYTHON + r"test_fallback::(test_a_crawl_returns|.*\[(one|unpaced)\])": [],
        OPERATOR + "forwarder::rotation::": [],
        OPERATOR + "listed_pools::create_command::a_list_becomes": [],
    },
    # Each of these tests starts a control plane, because it stops a server or changes the whole cluster. The main
    # scenarios of admission and of backups do so too, but run in `make test`.
    "own-control-plane": {
        OPERATOR + "admission::(?!the_example_policy_holds)": [],
        OPERATOR + "(doctor|flow_control|health_defaults|unreadable_objects)::": [],
        OPERATOR + "(forwarder::failures::without_the_api|listed_pools::permissions::a_list_is_used)": [],
        OPERATOR + "secret_rollout::after_restarts": [],
        LEASES + "control_plane::(batches|cooldowns|replicas|sessions|troubled_cluster)::": [],
        LEASES + "control_plane::leases::(the_endpoint_shows|leases_survive|without_the_custom|the_process_waits)": [],
        LIBRARY + "(delegated_auth|outage)::": [],
        "^devcluster/integration::(?!build::)|^runtime-kit/control_plane": [],
    },
    MAIN: {
        **{case: [] for case in MAIN_PROGRAMS},
        "over_ipv6|::health::.*_may_be_an_ipv6_address": [ipv6],
    },
}
