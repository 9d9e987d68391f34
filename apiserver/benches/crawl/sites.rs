//! Simulated sites that ban an exit if it sends too many requests. Each site has a token bucket for
//! each exit.

use std::collections::HashMap;
use std::time::Duration;

use lease_apiserver::allocator::ban_history::BanKind;

/// Identifies an exit. Its address is always the same.
pub(crate) type Exit = usize;

/// The time without a ban after which an exit's next ban is the shortest one again.
const FORGIVEN_AFTER: Duration = Duration::from_hours(1);

/// How one site limits and bans exits.
pub(crate) struct Rules {
    pub(crate) name: &'static str,
    /// Requests that each exit may send in a minute, in the long run.
    pub(crate) requests_per_minute: u32,
    /// Requests that an exit may send at once after a pause.
    pub(crate) burst: u32,
    /// The length of an exit's first ban. Each further ban is twice as long as the one before.
    pub(crate) first_ban: Duration,
    /// What the status code of a refused request says.
    pub(crate) refusal: BanKind,
}

/// The sites of the crawl. For comparison, the workers want to send each site 12.5 requests a
/// minute through each exit.
pub(crate) const SITES: [Rules; 4] = [
    Rules {
        name: "tolerant",
        requests_per_minute: 30,
        burst: 15,
        first_ban: Duration::from_mins(15),
        refusal: BanKind::Banned,
    },
    Rules {
        name: "tight",
        requests_per_minute: 15,
        burst: 15,
        first_ban: Duration::from_mins(15),
        refusal: BanKind::Banned,
    },
    Rules {
        name: "too tight, short bans",
        requests_per_minute: 6,
        burst: 10,
        first_ban: Duration::from_mins(2),
        refusal: BanKind::RateLimited,
    },
    Rules {
        name: "too tight, long bans",
        requests_per_minute: 6,
        burst: 10,
        first_ban: Duration::from_mins(15),
        refusal: BanKind::Banned,
    },
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SiteAnswer {
    Served,
    /// The exit was banned before.
    Refused,
    /// The request was one too many, and a ban begins.
    Banned,
}

pub(crate) struct Site {
    rules: &'static Rules,
    visitors: HashMap<Exit, Visitor>,
}

/// What the site knows about an exit.
#[derive(Default)]
struct Visitor {
    /// When the token bucket of the exit is full again.
    full_at: Duration,
    banned_until: Duration,
    /// Bans in a row.
    bans: u32,
}

impl Site {
    pub(crate) fn new(rules: &'static Rules) -> Self {
        Self {
            rules,
            visitors: HashMap::new(),
        }
    }

    pub(crate) fn answer(&mut self, exit: Exit, now: Duration) -> SiteAnswer {
        let Rules {
            requests_per_minute,
            burst,
            first_ban,
            ..
        } = self.rules;
        let visitor = self.visitors.entry(exit).or_default();
        if now < visitor.banned_until {
            return SiteAnswer::Refused;
        }
        // The request takes a token, which delays the time at which the bucket is full again. It is
        // served if the bucket then lacks at most `burst` tokens.
        let time_per_token = Duration::from_mins(1) / *requests_per_minute;
        let full_at = visitor.full_at.max(now) + time_per_token;
        if full_at <= now + time_per_token * *burst {
            visitor.full_at = full_at;
            return SiteAnswer::Served;
        }
        // The bucket is empty, so a ban begins.
        if visitor.banned_until + FORGIVEN_AFTER <= now {
            visitor.bans = 0;
        }
        visitor.banned_until = now + first_ban.saturating_mul(2_u32.saturating_pow(visitor.bans));
        visitor.bans += 1;
        SiteAnswer::Banned
    }
}
