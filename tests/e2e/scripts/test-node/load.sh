# Puts load on the guest's proxy, reads its journal, and kills it. template.sh sources this file, and defines `unit`,
# `tunnels`, `fetch` and the proxy's address and login.
# shellcheck shell=bash disable=SC2154

# in_guest COMMAND: runs a command as root in the guest, and prints its output.
in_guest() {
    local shell
    exec {shell}<>"/dev/tcp/$address/2222"
    printf '%s\nexit\n' "$1" >&"$shell"
    timeout 300 cat <&"$shell"
    exec {shell}>&-
}

journal() { in_guest "journalctl --quiet --output cat --unit $unit --unit lease-logins $*"; }
# Prints the lines that occur more than once, whatever their numbers are.
repeated_lines() { sed -E 's/[0-9]+/0/g' | sort | uniq --repeated --count; }

open_tunnels() {
    step "Open $tunnels tunnels"
    local count
    coproc crawler { tests/e2e/scripts/test-node/tunnels.py "$scheme://$host:8128" "$user" "$password" "$tunnels"; }
    read -r count <&"${crawler[0]}"
    in_guest 'free --mebi'
    expect "$tunnels tunnels are open" "$tunnels" "$count"
}

close_tunnels() {
    local count output
    # bash closes its own copy of the pipe as soon as the program ends.
    exec {output}<&"${crawler[0]}"
    echo >&"${crawler[1]}"
    read -r count <&"$output"
    expect "all tunnels still work" "$tunnels" "$count"
}

# Servers log at different levels, so every line counts that they write after their start, which ends with this cursor.
expect_no_side_effects() {
    step "The requests have left no traces"
    expect "no line of the journal is repeated" "" "$(journal "--after-cursor '$1'" | repeated_lines)"
    expect "the site got no ping" "0 0" "$(nstat --ignore --noupdate --zeros IcmpInEchos Icmp6InEchos | awk '/^Icmp/ {print $2}' | xargs)"
}

has_restarted() {
    [ "$(in_guest "systemctl show --value --property NRestarts $unit")" = "$1" ] &&
        [ "$(fetch shop.example.com --proxy-user "$user:$password")" != refused ]
}

kill_proxy() {
    step "The kernel kills the proxy's largest process for lack of memory"
    has_restarted 0 || fail "the proxy has ended before it was killed"
    in_guest "largest=\$(ps -o pid= --sort -rss \$(cat /sys/fs/cgroup/system.slice/$unit.service/cgroup.procs) | head -n 1)
        choom --adjust 1000 --pid \$largest && echo f >/proc/sysrq-trigger"
    wait_until 300 "the return of the proxy" has_restarted 1
    step "A signal ends the proxy"
    in_guest "systemctl kill --signal TERM $unit"
    wait_until 300 "the return of the proxy" has_restarted 2
}
