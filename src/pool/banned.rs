//! Decides which members of a pool with `replaceBanned` are replaced because a site has banned
//! their addresses, and when that has to stop. It does no I/O.
//!
//! A chosen member counts as outdated, so an ordinary rolling update replaces it within the pool's
//! strategy and limits. The choice takes effect only after it has been stored in the pool's status,
//! so that a restart cannot forget a replacement that did not help.
//!
//! A new member is *useless* for a site in two cases: the site has *refused* it at once, or the
//! provider has *reissued* an address that the site had banned before. After [`MAX_USELESS`] such
//! members the site is *stopped*, which means that its bans cause no more replacements.

use std::collections::{HashMap, HashSet};

use crawl_api::ban_replacement::{
    BanReplacementStatus, BanningSite, KeptFor, MemberBan, ReplaceBanned,
};
use crawl_api::conditions::{self as c, ConditionUpdate, api_time};
use crawl_api::names;
use crawl_api::pool::{ProxyPool, ProxyPoolStatus};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use runtime_kit::plural;

use super::member::{Member, Outdated, Readiness};
use super::rollout;
use crate::lease_api_client::BanView;

/// After this number of useless new members, a site's bans stop causing replacements.
const MAX_USELESS: usize = 3;
/// The period to which the limit of [`default_limit`] applies.
const LIMIT_WINDOW: SignedDuration = SignedDuration::from_hours(1);
/// How long a site is remembered after its last replacement, unless replacing has stopped for it.
const SITE_MEMORY: SignedDuration = SignedDuration::from_hours(7 * 24);
/// The most sites that the status remembers, not counting stopped ones. Those with the oldest
/// replacements are forgotten first.
const MAX_SITES: usize = 100;
/// How many members or sites the condition names.
const MAX_NAMES: usize = 3;

/// What one reconciliation of the pool has decided about banned members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BanPlan {
    pub status: BanReplacementStatus,
    pub condition: ConditionUpdate,
    /// How many replacements begin with this plan.
    pub newly_chosen: usize,
    /// The members that an earlier reconciliation has chosen, by name. The value says whether the
    /// member may be deleted now, or has to be kept for the moment.
    outdated: HashMap<String, Outdated>,
}

impl BanPlan {
    /// Marks the chosen members as outdated, unless they are outdated for another reason already.
    pub(super) fn mark(&self, members: &mut [Member]) {
        for member in members {
            let chosen = self.outdated.get(&member.name).copied();
            member.outdated = member.outdated.or(chosen);
        }
    }
}

/// Writes a plan into the pool's status. `None` stands for a pool without `replaceBanned`.
pub(super) fn set_status(status: &mut ProxyPoolStatus, plan: Option<BanPlan>, now: Timestamp) {
    let Some(plan) = plan else {
        status.ban_replacement = None;
        return c::remove(&mut status.conditions, c::BAN_REPLACEMENT);
    };
    status.ban_replacement = Some(plan.status);
    let generation = status.observed_generation;
    c::set(&mut status.conditions, plan.condition, generation, now);
}

/// Chooses the banned members to replace, and computes the status that records the choice. Returns
/// `None` for a pool without `replaceBanned`.
pub(super) fn plan_bans(
    pool: &ProxyPool,
    members: &[Member],
    view: &BanView,
    now: Timestamp,
) -> Option<BanPlan> {
    let settings = pool.spec.replace_banned.as_ref()?;
    let mut status = pool
        .status
        .as_ref()
        .and_then(|status| status.ban_replacement.clone())
        .unwrap_or_default();
    let already_chosen: HashSet<_> = status.members.iter().cloned().collect();
    let hourly_limit = default_limit(pool);
    forget_history_on_resume(&mut status, pool);
    forget_old_sites(&mut status.sites, now);
    forget_old_start_times(&mut status, hourly_limit, now);
    let may_begin = match hourly_limit {
        Some(limit) => limit.saturating_sub(status.start_times.len()),
        None => usize::MAX,
    };

    // The members that may be deleted. While the bans are unknown, there are none.
    let mut replaceable = Vec::new();
    let condition = match view {
        BanView::Known {
            bans,
            first_cooldown,
            ignored,
        } => {
            let bans = with_members(bans, members);
            end_stops_for_reissues(&mut status.sites, &bans);
            record_useless_members(&mut status.sites, &bans);

            let due = due_bans(
                &status,
                &already_chosen,
                bans,
                settings.min_cooldown_seconds,
            );
            replaceable =
                choose_replaceable(&due, &already_chosen, rollout::width(pool), may_begin);
            let waiting = choose_waiting(&due, &already_chosen, replaceable.len());
            status.members = [replaceable.clone(), waiting].concat();
            status.members.sort();
            record_sites(&mut status, &due, &already_chosen, members, now);

            let mut condition = match hourly_limit {
                Some(limit) if may_begin == 0 && has_postponed_member(&status, &due) => {
                    describe_limit(limit)
                },
                Some(_) | None => describe_members(&status, &due),
            };
            let mut sentences = vec![condition.message];
            sentences.extend(describe_settings(settings, *first_cooldown, *ignored));
            condition.message = sentences.join(". ");
            condition
        },
        BanView::NotListed => describe_missing_list(),
        BanView::Unavailable(error) => describe_outage(error),
    };

    let newly_chosen = replaceable
        .iter()
        .filter(|it| !already_chosen.contains(*it))
        .count();
    if hourly_limit.is_some() {
        status.start_times.extend(vec![api_time(now); newly_chosen]);
    }
    Some(BanPlan {
        condition: describe_stop(pool, &status.sites).unwrap_or(condition),
        outdated: outdated_members(already_chosen, replaceable),
        newly_chosen,
        status,
    })
}

/// Says for each member that was chosen earlier whether it may be deleted now, or has to be kept.
fn outdated_members(
    already_chosen: HashSet<String>,
    replaceable: Vec<String>,
) -> HashMap<String, Outdated> {
    let replaceable: HashSet<_> = replaceable.into_iter().collect();
    let mut outdated = HashMap::new();
    for name in already_chosen {
        let state = if replaceable.contains(&name) {
            Outdated::Banned
        } else {
            Outdated::BannedButKept
        };
        outdated.insert(name, state);
    }
    outdated
}

/// How many replacements may begin within an hour, or `None` if the pool has
/// `limits.createsPerHour`. Even the smallest pool gets enough to find out that a site refuses all
/// new addresses.
///
/// This limit counts only the replacements of banned members. A default for `createsPerHour` would
/// also slow down the growth and the repairs of existing pools.
fn default_limit(pool: &ProxyPool) -> Option<usize> {
    let configured = pool.spec.limits.as_ref().and_then(|it| it.creates_per_hour);
    let size = usize::try_from(pool.spec.replicas).unwrap_or_default();
    match configured {
        Some(_) => None,
        None => Some(size.max(MAX_USELESS)),
    }
}

/// A ban, and the member that has it.
type Ban<'a> = (&'a MemberBan, &'a Member);

/// Pairs each ban with its member, and leaves out the bans of members that are gone.
fn with_members<'a>(bans: &'a [MemberBan], members: &'a [Member]) -> Vec<Ban<'a>> {
    let by_name: HashMap<_, _> = members.iter().map(|it| (&it.name, it)).collect();
    let member_of = |ban: &MemberBan| by_name.get(&ban.member).copied();
    bans.iter()
        .filter_map(|ban| Some((ban, member_of(ban)?)))
        .collect()
}

/// Whether a site's bans cause no more replacements, because too many new members were useless.
fn is_stopped(site: &BanningSite) -> bool {
    site.refused.len() + site.reissued.len() >= MAX_USELESS
}

/// Whether a stop is due to the site, and not to the addresses that the provider hands out.
fn is_refused(site: &BanningSite) -> bool {
    site.refused.len() > site.reissued.len()
}

/// Resumes replacements for the sites that were stopped because the provider reissued banned
/// addresses, once no member has an address with an inherited ban of that site.
fn end_stops_for_reissues(sites: &mut [BanningSite], bans: &[Ban<'_>]) {
    for site in sites {
        let is_reissued = |(ban, _): &Ban<'_>| ban.inherited && ban.site == site.site;
        if is_stopped(site) && !is_refused(site) && !bans.iter().any(is_reissued) {
            site.reissued.clear();
        }
    }
}

/// Forgets all earlier replacements if the owner has run `kubectl px resume`.
fn forget_history_on_resume(status: &mut BanReplacementStatus, pool: &ProxyPool) {
    // Each new value of the annotation clears the history once. Its time is not compared with the
    // clock, because a time in the future would then keep any site from being stopped.
    let resume = pool
        .annotations()
        .get(names::ANNOTATION_RESUME)
        .filter(|time| time.parse::<Timestamp>().is_ok());
    if resume.is_some() && resume != status.observed_resume.as_ref() {
        status.observed_resume = resume.cloned();
        status.sites.clear();
        status.start_times.clear();
    }
}

/// Forgets the replacements that no longer count for the hourly limit. Without a limit, none does.
fn forget_old_start_times(
    status: &mut BanReplacementStatus,
    hourly_limit: Option<usize>,
    now: Timestamp,
) {
    let times = &mut status.start_times;
    if hourly_limit.is_some() {
        times.retain(|time| now.duration_since(time.0) < LIMIT_WINDOW);
    } else {
        times.clear();
    }
}

/// Keeps only the stopped sites, and the [`MAX_SITES`] others with the latest replacements within
/// [`SITE_MEMORY`].
fn forget_old_sites(sites: &mut Vec<BanningSite>, now: Timestamp) {
    let mut room = MAX_SITES;
    sites.sort_by_key(|site| std::cmp::Reverse(site.last_replacement_time.0));
    sites.retain(|site| {
        if is_stopped(site) {
            return true;
        }
        let is_kept = room > 0 && now.duration_since(site.last_replacement_time.0) < SITE_MEMORY;
        if is_kept {
            room -= 1;
        }
        is_kept
    });
}

/// Notes the new members that a site has refused at once, or whose addresses it had already banned.
fn record_useless_members(sites: &mut [BanningSite], bans: &[Ban<'_>]) {
    for (ban, member) in bans {
        let Some(site) = sites.iter_mut().find(|site| site.site == ban.site) else {
            continue;
        };
        let is_new = member.created > site.new_after.0;
        let is_counted = site.refused.contains(&ban.member) || site.reissued.contains(&ban.member);
        if !is_new || is_counted || is_stopped(site) {
            continue;
        }
        if ban.inherited {
            site.reissued.push(ban.member.clone());
        } else if ban.refused_at_once {
            site.refused.push(ban.member.clone());
        }
    }
}

/// The bans that call for a replacement, unless their member has to be kept. A replacement that has
/// begun goes on even if the remaining cooldown falls below `threshold` seconds.
fn due_bans<'a>(
    status: &BanReplacementStatus,
    already_chosen: &HashSet<String>,
    mut bans: Vec<Ban<'a>>,
    threshold: u32,
) -> Vec<Ban<'a>> {
    bans.retain(|(ban, member)| {
        let has_stopped = status
            .sites
            .iter()
            .any(|site| site.site == ban.site && is_stopped(site));
        let is_worth_replacing = ban.seconds_left > threshold
            && member.readiness == Readiness::Ready
            && member.outdated.is_none();
        (is_worth_replacing || already_chosen.contains(&member.name)) && !has_stopped
    });
    bans
}

/// Chooses the banned members that may be deleted. At most `may_begin` of them are newly chosen.
///
/// `width` is how many members a rolling update replaces at a time. No more are chosen, so that the
/// first new addresses are tried before further machines are bought.
fn choose_replaceable(
    due: &[Ban<'_>],
    already_chosen: &HashSet<String>,
    width: usize,
    may_begin: usize,
) -> Vec<String> {
    let mut names = Vec::new();
    for (ban, _) in due {
        if ban.kept_for.is_none() {
            names.push(ban.member.clone());
        }
    }
    // The members that were chosen earlier come first, so that their replacements go on.
    names.sort_by_cached_key(|name| (!already_chosen.contains(name), name.clone()));
    names.dedup();
    let already_begun = names
        .iter()
        .filter(|it| already_chosen.contains(*it))
        .count();
    names.truncate(width.min(already_begun.saturating_add(may_begin)));
    names
}

/// Chooses the members that stay chosen, although a session or a lease needs them again.
///
/// The pool keeps both such a member and its successor, until the successor can replace another
/// banned member. Deleting the successor would mean buying a machine each time that a lease comes
/// and goes. `replaceable` is the number of members that need one of the successors now.
fn choose_waiting(
    due: &[Ban<'_>],
    already_chosen: &HashSet<String>,
    replaceable: usize,
) -> Vec<String> {
    let mut names = Vec::new();
    for (ban, _) in due {
        let is_needed = matches!(ban.kept_for, Some(KeptFor::Session | KeptFor::OtherSite));
        if is_needed && already_chosen.contains(&ban.member) {
            names.push(ban.member.clone());
        }
    }
    names.sort();
    names.dedup();
    // Each member that was chosen earlier, and is still banned, has one successor.
    let banned: HashSet<_> = due.iter().map(|(ban, _)| &ban.member).collect();
    let successors = already_chosen.iter().filter(|name| banned.contains(name));
    names.truncate(successors.count().saturating_sub(replaceable));
    names
}

/// Whether a banned member could be replaced, and has not been chosen.
fn has_postponed_member(status: &BanReplacementStatus, due: &[Ban<'_>]) -> bool {
    due.iter()
        .any(|(ban, _)| ban.kept_for.is_none() && !is_chosen(status, &ban.member))
}

/// Whether a member is being replaced. `status.members` has to be sorted.
fn is_chosen(status: &BanReplacementStatus, member: &String) -> bool {
    status.members.binary_search(member).is_ok()
}

/// Notes the sites whose bans have caused the replacements that begin now.
fn record_sites(
    status: &mut BanReplacementStatus,
    due: &[Ban<'_>],
    already_chosen: &HashSet<String>,
    members: &[Member],
    now: Timestamp,
) {
    // A member counts as new if it is created after the newest present member. Comparing creation
    // times works even if the clocks of the operator and of Kubernetes differ.
    let newest_creation = members.iter().map(|member| member.created).max();
    let newest = api_time(newest_creation.unwrap_or(now));
    let now = api_time(now);
    for (ban, member) in due {
        let begins = is_chosen(status, &member.name) && !already_chosen.contains(&member.name);
        if !begins || ban.kept_for.is_some() {
            continue;
        }
        let Some(site) = status.sites.iter_mut().find(|site| site.site == ban.site) else {
            let site = BanningSite::new(ban.site.clone(), newest.clone(), now.clone());
            status.sites.insert(0, site);
            continue;
        };
        site.last_replacement_time = now.clone();
        // A new member that worked before its ban cancels one useless member in the site's count.
        let is_new = member.created > site.new_after.0;
        let has_worked = !ban.inherited && !ban.refused_at_once;
        if is_new && has_worked {
            if site.refused.is_empty() {
                site.reissued.pop();
            } else {
                site.refused.pop();
            }
        }
    }
}

/// The condition while the lease API has no list of bans for the pool.
fn describe_missing_list() -> ConditionUpdate {
    let message = "the lease API does not list the bans of this pool yet; that needs lease-apiserver 0.3.0 or later";
    ConditionUpdate::new(c::BAN_REPLACEMENT, None, c::REASON_PENDING, message)
}

/// The condition while the lease API does not answer.
fn describe_outage(error: &str) -> ConditionUpdate {
    let message = format!("no banned member is deleted while the bans cannot be read: {error}");
    let reason = c::REASON_LEASE_API_UNAVAILABLE;
    ConditionUpdate::new(c::BAN_REPLACEMENT, None, reason, message)
}

/// The condition while banned members wait because the hourly limit is used up.
fn describe_limit(limit: usize) -> ConditionUpdate {
    let message = format!(
        "banned members have to wait, because the pool replaces at most {limit} within an hour. To allow more, set \
         limits.createsPerHour"
    );
    let reason = c::REASON_REPLACEMENT_LIMIT;
    ConditionUpdate::new(c::BAN_REPLACEMENT, false, reason, message)
}

/// The condition that says which banned members are being replaced, and why the others stay.
fn describe_members(status: &BanReplacementStatus, due: &[Ban<'_>]) -> ConditionUpdate {
    let mut replaced = Vec::new();
    let mut kept = Vec::new();
    for (ban, _) in due {
        let banned = format!(
            "{} is banned by {}",
            ban.member,
            site_name(ban.site.as_deref())
        );
        let cause = match ban.kept_for {
            None if is_chosen(status, &ban.member) => {
                replaced.push(format!("{banned} and is being replaced"));
                continue;
            },
            None => "it waits for its turn",
            Some(KeptFor::Session) => "a session needs its address",
            Some(KeptFor::OtherSite) => "it has a lease for another site, or without a site",
            Some(KeptFor::SiteBlocked) => {
                "this namespace has blocked that site, or keeps the member away from it"
            },
            Some(_) => "lease-apiserver says that it has to stay",
        };
        kept.push(format!("{banned}, but {cause}"));
    }
    let (reason, message) = if !replaced.is_empty() {
        (
            c::REASON_REPLACING_BANNED,
            join_first_few(&[replaced, kept].concat()),
        )
    } else if !kept.is_empty() {
        (c::REASON_BANNED_MEMBERS_KEPT, join_first_few(&kept))
    } else {
        let message =
            "no member has a ban that counts and will last longer than minCooldownSeconds";
        (c::REASON_NO_BANNED_MEMBERS, message.to_owned())
    };
    ConditionUpdate::new(c::BAN_REPLACEMENT, true, reason, message)
}

/// The sentences that say why the settings keep bans from replacing members. They name no other namespace and none of its sites.
fn describe_settings(
    settings: &ReplaceBanned,
    first_cooldown: Option<u32>,
    ignored: Option<u32>,
) -> Vec<String> {
    let mut sentences = Vec::new();
    if let Some(count) = ignored.filter(|count| *count > 0) {
        sentences.push(format!(
            "{} ignored. To let the bans of another namespace replace members, add it to replaceBanned.trustedNamespaces",
            plural::count_with(count, "ban from another namespace is", "bans from other namespaces are")
        ));
    }
    if !settings.trusted_namespaces.is_empty() {
        let sentence = match ignored {
            Some(_) => {
                "The bans of each trusted namespace count for at most 20 % of the members within an hour, but at least for one"
            },
            None => {
                "replaceBanned.trustedNamespaces has no effect until you upgrade lease-apiserver to 0.6.0 or later"
            },
        };
        sentences.push(sentence.to_owned());
    }
    if let Some(seconds) = first_cooldown.filter(|it| *it <= settings.min_cooldown_seconds) {
        sentences.push(format!(
            "The first cooldown after a ban may last only {seconds} s, which is too short for minCooldownSeconds, so a member \
             may be replaced only after several bans. Lower minCooldownSeconds, or raise --lease-cooldown of lease-apiserver"
        ));
    }
    sentences
}

/// The condition if replacing has stopped for a site.
fn describe_stop(pool: &ProxyPool, sites: &[BanningSite]) -> Option<ConditionUpdate> {
    let stopped: Vec<_> = sites.iter().filter(|site| is_stopped(site)).collect();
    if stopped.is_empty() {
        return None;
    }
    let (reason, until) = if stopped.iter().any(|site| is_refused(site)) {
        (c::REASON_NEW_ADDRESSES_REFUSED, "")
    } else {
        let until = " until the cooldowns of those exits have ended";
        (c::REASON_BANNED_ADDRESSES_REISSUED, until)
    };
    let causes = stopped.iter().map(|site| {
        let name = site_name(site.site.as_deref());
        if is_refused(site) {
            let count = site.refused.len();
            format!("{name} has refused {count} new addresses at once, so it probably blocks the provider's whole network")
        } else {
            let count = site.reissued.len();
            format!("the provider has given {count} new members an exit that {name} had already banned")
        }
    });
    let message = format!(
        "{}. These bans cause no more replacements{until}. Try another provider or zone, and then run: kubectl px resume {}/{}",
        join_first_few(&causes.collect::<Vec<_>>()),
        pool.namespace().unwrap_or_default(),
        pool.name_any()
    );
    Some(ConditionUpdate::new(
        c::BAN_REPLACEMENT,
        false,
        reason,
        message,
    ))
}

fn site_name(site: Option<&str>) -> &str {
    site.unwrap_or("an unnamed site")
}

/// Joins the first [`MAX_NAMES`] parts, and counts the others.
fn join_first_few(parts: &[String]) -> String {
    let mut shown: Vec<_> = parts.iter().take(MAX_NAMES).cloned().collect();
    if parts.len() > MAX_NAMES {
        shown.push(format!("and {} more", parts.len() - MAX_NAMES));
    }
    shown.join("; ")
}
