//! Puts the decisions of the rule for failures into words for the debug log. A *finding* is what a failed attempt shows,
//! and a *hop* is a request that follows a redirect.

use std::fmt::{self, Display, Formatter};

use super::attempt::Kind;
use super::table::{Decision, Finding, Limit, MoveCause};

impl Display for Decision {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let what = if self.repeats_hop {
            "the last hop of the page"
        } else {
            "the page"
        };
        match (self.delay, self.falls_back) {
            (_, true) => f.write_str("sends the page to the fallback pools")?,
            (None, false) => f.write_str("does not retry the page")?,
            (Some(delay), false) if delay > 0.0 => write!(f, "retries {what} after {delay:.1}s")?,
            (Some(_), false) => write!(f, "retries {what} at once")?,
        }
        let finding = self.finding.map_or(
            "the program may answer the challenge through this exit",
            describe_finding,
        );
        match self.limit {
            Some(limit) => write!(f, ", because {} ({finding})", describe_limit(limit))?,
            None => write!(f, ", because {finding}")?,
        }
        if self.pauses_exit {
            f.write_str("; the exit pauses")?;
        }
        if let Some(cause) = self.move_cause {
            write!(
                f,
                "; the lease leaves its exit, because {}",
                describe_move(cause)
            )?;
        }
        Ok(())
    }
}

impl Display for Kind {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ok => "success",
            Self::ProxyError => "proxy error",
            Self::NoTunnel => "no tunnel",
            Self::NoResponse => "no response",
            Self::ServerError => "server error",
            Self::Forbidden => "forbidden",
            Self::RateLimited => "rate limit",
            Self::Busy => "busy",
        })
    }
}

fn describe_finding(finding: Finding) -> &'static str {
    match finding {
        Finding::WorseExit => "the same request works through another exit",
        Finding::DoubtfulCertificate => "the proxy may have replaced the site's certificate",
        Finding::BadCertificate => "the site's certificate was refused twice",
        Finding::BrokenProxy => "the proxy has failed",
        Finding::RefusedExit => "the site refuses this exit",
        Finding::RefusedAddress => "the site refuses this address of a gateway",
        Finding::RefusedKeptAddress => {
            "the site refuses the address that the session keeps at a gateway"
        },
        Finding::UnreachableHost => "exits that serve other hosts open no tunnel to this one",
        Finding::BusyHost => "the host is overloaded or has an outage",
        Finding::SearchForExit => {
            "the host has refused all exits so far, but may accept another one"
        },
        Finding::StartingHost => "the host keeps failing, but may only be starting",
        Finding::DeadHost => "the host has failed all attempts that it gets",
        Finding::OnlyStrike => "the request gets only one attempt",
        Finding::BadPage => "the page has failed too often, and seems to be the cause",
        Finding::BadLuck => {
            "the site refuses some addresses of the gateway, and the next one may work"
        },
        Finding::ToldToWait => "the site asks for a wait",
        Finding::FurtherStrike => {
            "it has failed again, for which the page or the exit may be to blame"
        },
        Finding::LikeBadPage => "it has the status of a page that has proved bad",
        Finding::FirstStrike => {
            "it has failed once, for which the page or the exit may be to blame"
        },
    }
}

fn describe_limit(limit: Limit) -> &'static str {
    match limit {
        Limit::NoRepeat => "the client will not repeat the request",
        Limit::HostIsDown => "the host counts as down",
        Limit::TimeIsUp => "it has used its retries and its time",
        Limit::FallbackAttempts => "it has had its attempts in this fallback pool",
    }
}

fn describe_move(cause: MoveCause) -> &'static str {
    match cause {
        MoveCause::BrokenProxy => "its proxy keeps failing",
        MoveCause::BetterExit => "another one does better",
        MoveCause::NoOtherLease => "no other lease has a new exit for the retry",
        MoveCause::NothingToLose => "that keeps failing and a move costs no login",
        MoveCause::DoubtfulExit => "another one is more likely to work",
    }
}
