//! The texts of a pool's condition `BanReplacement`, which says what `replaceBanned` does at present.
//!
//! A ban is *due* if it calls for a replacement. A site is *stopped* if its bans cause no more
//! replacements, because new addresses have not helped.

use crawl_api::ban_replacement::{BanReplacementStatus, BanningSite, KeptFor, ReplaceBanned};
use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::pool::ProxyPool;
use kube::ResourceExt;
use runtime_kit::plural;

use super::sites::{blames_site, is_stopped};
use super::{Ban, is_chosen};

/// How many members or sites the condition names.
const MAX_NAMES: usize = 3;

/// The condition while the lease API has no list of bans for the pool.
pub(super) fn describe_missing_list() -> ConditionUpdate {
    let message = "the lease API does not list the bans of this pool yet";
    ConditionUpdate::new(c::BAN_REPLACEMENT, None, c::REASON_PENDING, message)
}

/// The condition while the lease API does not answer.
pub(super) fn describe_outage(error: &str) -> ConditionUpdate {
    let message = format!("no banned member is deleted while the bans cannot be read: {error}");
    let reason = c::REASON_LEASE_API_UNAVAILABLE;
    ConditionUpdate::new(c::BAN_REPLACEMENT, None, reason, message)
}

/// The condition while banned members wait because the hourly limit is used up.
pub(super) fn describe_limit(limit: usize) -> ConditionUpdate {
    let message = format!(
        "banned members have to wait, because the pool replaces at most {limit} within an hour. To allow more, set \
         limits.createsPerHour"
    );
    let reason = c::REASON_REPLACEMENT_LIMIT;
    ConditionUpdate::new(c::BAN_REPLACEMENT, false, reason, message)
}

/// The condition that says which banned members are being replaced, and why the others stay.
pub(super) fn describe_members(status: &BanReplacementStatus, due: &[Ban<'_>]) -> ConditionUpdate {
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

/// The sentences that say why the settings keep bans from replacing members. They name no other namespace and none
/// of its sites.
///
/// `first_cooldown` is the seconds of the first cooldown after a ban. `ignored` is the number of bans from
/// untrusted namespaces.
pub(super) fn describe_settings(
    settings: &ReplaceBanned,
    first_cooldown: Option<u32>,
    ignored: u32,
) -> Vec<String> {
    let mut sentences = Vec::new();
    if ignored > 0 {
        sentences.push(format!(
            "{} ignored. To let the bans of another namespace replace members, add it to replaceBanned.trustedNamespaces",
            plural::count_with(ignored, "ban from another namespace is", "bans from other namespaces are")
        ));
    }
    if !settings.trusted_namespaces.is_empty() {
        let sentence = "The bans of each trusted namespace count for at most 20 % of the members within an hour, but at least for one";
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
pub(super) fn describe_stop(pool: &ProxyPool, sites: &[BanningSite]) -> Option<ConditionUpdate> {
    let stopped: Vec<_> = sites.iter().filter(|site| is_stopped(site)).collect();
    if stopped.is_empty() {
        return None;
    }
    let (reason, until) = if stopped.iter().any(|site| blames_site(site)) {
        (c::REASON_NEW_ADDRESSES_REFUSED, "")
    } else {
        let until = " until the cooldowns of those exits have ended";
        (c::REASON_BANNED_ADDRESSES_REISSUED, until)
    };
    let causes = stopped.iter().map(|site| {
        let name = site_name(site.site.as_deref());
        if blames_site(site) {
            let count = site.refused.len();
            format!("{name} has refused {count} new addresses at once, so it probably blocks the provider's whole network")
        } else {
            let count = site.reissued.len();
            format!("the provider has given {count} new members an exit that {name} had already banned")
        }
    });
    let message = format!(
        "{}. These bans cause no more replacements{until}. Add a placement with another provider or zone. To replace the \
         banned members again, run: kubectl px resume {}/{}",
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
