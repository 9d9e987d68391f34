// What a user can do about each reason for which a lease is denied.
// `make manifests` generates this file from crates/crawl-api/src/lease/denial.rs.

export const REMEDIES = new Map([
  ["SiteBlocked", "Ask the pool's owner why the site is forbidden. kubectl get proxysites shows it under BLOCKED, in the namespace of the proxies or in yours."],
  ["SessionExitGone", "No proxy has the exit of the session any more: use sessionPolicy Preferred to get another one."],
  ["OtherExit", "The session accepts only its own exit: use waitSeconds to wait for it, or sessionPolicy Preferred without sessionWaits to get another one meanwhile."],
  ["RotatingExit", "A gateway with exit.mode Rotating cannot keep the exit of a session: use another pool, or no session."],
  ["Draining", "Wait for the proxies that replace them. If you drained them yourself, run kubectl px uncordon."],
  ["Surplus", "Raise the replicas of the pool to use them again. An AutoScaler does that when crawlers need them."],
  ["Cordoned", "Run kubectl px uncordon when the work on them is done."],
  ["Unleasable", "Raise maxLeases, or correct the field that kubectl px doctor names."],
  ["Unhealthy", "Wait if the proxies are new. Otherwise kubectl px doctor PROXY shows why the probes fail."],
  ["CredentialsUnavailable", "Correct the Secret of spec.auth, and let lease-apiserver read it."],
  ["SchemeMismatch", "Ask for a scheme that the proxies have."],
  ["TargetNotAllowed", "Change allowedTargets or deniedTargets, or use another pool."],
  ["BudgetSpent", "Wait until midnight UTC, or raise budgetPerDay. kubectl px top --since 1d --by site,pool shows where the money went."],
  ["InCooldown", "Wait, and crawl the site more slowly. After a wrong report, run kubectl px forgive."],
  ["AtCapacity", "Add proxies, or raise maxLeases."],
  ["ReservedForWaiters", "Add proxies, or wait in line with waitSeconds."],
  ["AtTargetCapacity", "Unless the site bans other exits: add proxies, or raise maxLeasesPerTarget."],
  ["AboveFairShare", "Release leases of your namespace, or ask the owner of the pool for more proxies."],
  ["Paced", "Let leases wait with waitSeconds, and report successes."],
  ["QuotaExceeded", "Release leases, or raise the limit."],
]);
