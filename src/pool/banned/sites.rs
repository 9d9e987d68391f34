//! Remembers the sites whose bans have caused replacements, and stops replacing for a site if new
//! addresses do not help. The memory is `sites` in the pool's `status.banReplacement`.
//!
//! A member is *new* for a site if it was created after the first replacement for that site began.
//! A new member is *useless* in two cases: the site has *refused* it at once, or the provider has
//! *reissued* an address that the site had banned before, so that the member has *inherited* that
//! ban. After [`MAX_USELESS`] such members the site is *stopped*, which means that its bans cause no
//! more replacements.

use std::collections::HashSet;

use crawl_api::ban_replacement::{BanReplacementStatus, BanningSite};
use crawl_api::conditions::api_time;
use jiff::{SignedDuration, Timestamp};

use super::{Ban, is_chosen};
use crate::pool::member::Member;

/// After this number of useless new members, a site's bans stop causing replacements.
pub(super) const MAX_USELESS: usize = 3;
/// How long a site is remembered after its last replacement, unless replacing has stopped for it.
const SITE_MEMORY: SignedDuration = SignedDuration::from_hours(7 * 24);
/// The most sites that the status remembers, not counting stopped ones. Those with the oldest
/// replacements are forgotten first.
const MAX_SITES: usize = 100;

/// Whether a site's bans cause no more replacements, because too many new members were useless.
pub(super) fn is_stopped(site: &BanningSite) -> bool {
    site.refused.len() + site.reissued.len() >= MAX_USELESS
}

/// Whether most useless members were refused by the site, so that a stop is not due to the addresses that the
/// provider hands out.
pub(super) fn blames_site(site: &BanningSite) -> bool {
    site.refused.len() > site.reissued.len()
}

/// Keeps only the stopped sites, and the [`MAX_SITES`] others with the latest replacements within
/// [`SITE_MEMORY`].
pub(super) fn forget_old_sites(sites: &mut Vec<BanningSite>, now: Timestamp) {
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

/// Resumes replacements for the sites that were stopped because the provider reissued banned
/// addresses, once no member has an address with an inherited ban of that site.
pub(super) fn end_stops_for_reissues(sites: &mut [BanningSite], bans: &[Ban<'_>]) {
    for site in sites {
        let is_reissued = |(ban, _): &Ban<'_>| ban.inherited && ban.site == site.site;
        if is_stopped(site) && !blames_site(site) && !bans.iter().any(is_reissued) {
            site.reissued.clear();
        }
    }
}

/// Notes the new members that a site has refused at once, or whose addresses it had already banned.
pub(super) fn record_useless_members(sites: &mut [BanningSite], bans: &[Ban<'_>]) {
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

/// Notes the sites whose bans have caused the replacements that begin now. `status.members` must have the new
/// choice, and `already_chosen` the previous one.
pub(super) fn record_sites(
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
