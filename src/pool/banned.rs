//! Decides which members of a pool with `replaceBanned` are replaced because a site has banned
//! their addresses, and when that has to stop. It does no I/O.
//!
//! A chosen member counts as outdated, so an ordinary rolling update replaces it within the pool's
//! strategy and limits. The choice takes effect only after it has been stored in the pool's status,
//! so that a restart cannot forget a replacement that did not help.
//!
//! These words name the stages on the way from a ban to a deletion:
//!
//! - A ban is *due* if it calls for a replacement.
//! - A member is *chosen* if its name is in `status.members`. It is *already chosen* if an earlier
//!   reconciliation has stored it there, and only then does it count as outdated.
//! - A chosen member is *replaceable* if it may be deleted, and *waiting* if a session or a lease
//!   needs it again.
//!
//! `sites` stops the replacements for a site if new addresses do not help, and `condition` has the
//! texts of the condition `BanReplacement`.

mod condition;
mod sites;

use std::collections::{HashMap, HashSet};

use crawl_api::ban_replacement::{BanReplacementStatus, KeptFor, MemberBan};
use crawl_api::conditions::{self as c, ConditionUpdate, api_time};
use crawl_api::names;
use crawl_api::pool::{ProxyPool, ProxyPoolStatus};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use self::condition::{
    describe_limit, describe_members, describe_missing_list, describe_outage, describe_settings,
    describe_stop,
};
use self::sites::{
    MAX_USELESS, end_stops_for_reissues, forget_old_sites, is_stopped, record_sites,
    record_useless_members,
};
use super::member::{Member, Outdated, Readiness};
use super::rollout;
use crate::lease_api_client::BanView;

/// The period to which the limit of [`default_limit`] applies.
const LIMIT_WINDOW: SignedDuration = SignedDuration::from_hours(1);

/// What one reconciliation of the pool has decided about banned members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BanPlan {
    pub status: BanReplacementStatus,
    pub condition: ConditionUpdate,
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
    // How many more replacements may begin now. `None` if there is no such limit.
    let may_begin = hourly_limit.map(|limit| limit.saturating_sub(status.start_times.len()));

    // While the bans are unknown, the chosen members stay chosen, but none of them is replaceable.
    let mut replaceable = Vec::new();
    let condition = match view {
        BanView::Known {
            bans,
            first_cooldown,
            ignored,
        } => {
            let bans = with_members(bans, members);
            // First find out which sites are stopped, because their bans are not due.
            end_stops_for_reissues(&mut status.sites, &bans);
            record_useless_members(&mut status.sites, &bans);

            let due = due_bans(
                &status,
                &already_chosen,
                bans,
                settings.min_cooldown_seconds,
            );
            let width = rollout::width(pool);
            replaceable = choose_replaceable(&due, &already_chosen, width, may_begin);
            let waiting = choose_waiting(&due, &already_chosen, replaceable.len());
            // The steps below look members up in this list, so it has to be set and sorted first.
            status.members = [replaceable.clone(), waiting].concat();
            status.members.sort();
            record_sites(&mut status, &due, &already_chosen, members, now);

            let mut condition = match hourly_limit {
                Some(limit) if may_begin == Some(0) && has_postponed_member(&status, &due) => {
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
        // A stop needs the attention of the owner, so it takes the place of any other text.
        condition: describe_stop(pool, &status.sites).unwrap_or(condition),
        outdated: outdated_members(already_chosen, replaceable),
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
    let size = usize::try_from(pool.replicas()).unwrap_or_default();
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

/// The bans that call for a replacement: the cooldown lasts longer than `threshold` seconds, the member is ready
/// and not outdated anyway, and the site is not stopped. A replacement that has begun goes on until its site is
/// stopped or its ban ends.
///
/// The result includes the bans of members that have to be kept for now, which have `kept_for`.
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

/// Chooses the banned members that may be deleted. At most `may_begin` of them are newly chosen,
/// if there is such a limit.
///
/// `width` is how many members a rolling update replaces at a time. No more are chosen, so that the
/// first new addresses are tried before further machines are bought.
fn choose_replaceable(
    due: &[Ban<'_>],
    already_chosen: &HashSet<String>,
    width: usize,
    may_begin: Option<usize>,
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
    if let Some(may_begin) = may_begin {
        names.truncate(already_begun.saturating_add(may_begin));
    }
    names.truncate(width);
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
