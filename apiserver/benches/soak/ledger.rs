//! The ledger of the soak test. It records what the clients were told, and checks whether all of that can be true.
//!
//! A lease is *lost* if it has vanished or changed while its client held it. It is *doubled* if it should not exist:
//! its proxy was full, it had ended, or its *token*, which must rise with each grant of a proxy, is not new. The ledger
//! knows only the order of requests and responses, so delays cannot cause a fault.

use std::collections::{HashMap, HashSet};

/// A position in the order of requests and responses.
pub(crate) type Step = u64;

/// A bound lease, as a response shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) uid: String,
    pub(crate) proxy: String,
    pub(crate) token: i64,
}

/// What the clients know about one lease.
#[derive(Debug, Default)]
struct Lease {
    /// When its client sent the first create.
    asked: Step,
    /// When its client learned of the grant, and that grant.
    grant: Option<(Step, Grant)>,
    /// Its client has begun to delete it.
    is_released: bool,
    /// When the server said that it is deleted or refused.
    ended: Option<Step>,
    /// A create got no clear response, so the server may carry it out at any later time.
    may_come_late: bool,
}

impl Lease {
    /// Its grant, if its client had learned of that before `step`.
    fn grant_before(&self, step: Step) -> Option<&Grant> {
        match &self.grant {
            Some((learned, grant)) if *learned < step => Some(grant),
            Some(_) | None => None,
        }
    }

    fn has_ended_before(&self, step: Step) -> bool {
        self.ended.is_some_and(|ended| ended < step)
    }
}

/// What the clients know about one proxy.
#[derive(Debug, Default)]
struct Proxy {
    /// The number of its leases that clients hold.
    held: usize,
    /// The tokens of all its grants so far.
    tokens: HashSet<i64>,
    /// The step of each grant, with the highest token that clients had seen by then.
    highest: Vec<(Step, i64)>,
}

impl Proxy {
    /// The highest token that clients had seen before `step`, or 0 if they had seen none.
    fn highest_token_before(&self, step: Step) -> i64 {
        let earlier_grants = self.highest.partition_point(|(granted, _)| *granted < step);
        self.highest[..earlier_grants]
            .last()
            .map_or(0, |(_, token)| *token)
    }
}

/// Each lease passes through `ask`, `granted`, `release` and `ended`. A refused one goes from `ask` to `ended`.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    max_leases: usize,
    step: Step,
    leases: HashMap<String, Lease>,
    proxies: HashMap<String, Proxy>,
    /// The number of grants so far.
    pub(crate) grants: u32,
    /// A description of each lost lease.
    pub(crate) lost: Vec<String>,
    /// A description of each doubled lease.
    pub(crate) doubled: Vec<String>,
}

impl Ledger {
    pub(crate) fn new(max_leases: usize) -> Self {
        Self {
            max_leases,
            ..Self::default()
        }
    }

    /// Returns a step that is later than all earlier ones.
    pub(crate) fn next_step(&mut self) -> Step {
        self.step += 1;
        self.step
    }

    /// The number of leases that clients hold.
    pub(crate) fn held(&self) -> usize {
        self.proxies.values().map(|proxy| proxy.held).sum()
    }

    /// The record of a lease, which is created if the name is new.
    fn lease(&mut self, name: &str) -> &mut Lease {
        self.leases.entry(name.to_owned()).or_default()
    }

    /// Records that a client is about to send the first create of a name. No name is used for a second lease.
    pub(crate) fn ask(&mut self, name: &str) {
        self.lease(name).asked = self.next_step();
    }

    /// Records that a create got no clear response.
    pub(crate) fn create_unanswered(&mut self, name: &str) {
        self.lease(name).may_come_late = true;
    }

    /// Records a grant, and checks that the proxy had a free slot and that the token is new.
    pub(crate) fn granted(&mut self, name: &str, grant: Grant) {
        let step = self.next_step();
        let asked = self.lease(name).asked;
        let proxy = self.proxies.entry(grant.proxy.clone()).or_default();
        proxy.held += 1;
        if proxy.held > self.max_leases {
            let held = proxy.held;
            self.doubled
                .push(format!("{name} is lease {held} of its proxy: {grant:?}"));
        }
        // The token must be above all that clients had seen before this lease was asked for.
        let highest_before_ask = proxy.highest_token_before(asked);
        let is_new_token = proxy.tokens.insert(grant.token);
        if !is_new_token || grant.token <= highest_before_ask {
            self.doubled
                .push(format!("{name} has a used or outdated token: {grant:?}"));
        }
        let highest = proxy.highest_token_before(step);
        proxy.highest.push((step, highest.max(grant.token)));
        self.lease(name).grant = Some((step, grant));
        self.grants += 1;
    }

    /// Records that a client is about to send the first delete. From then on, another lease may get the slot.
    pub(crate) fn release(&mut self, name: &str) {
        let lease = self.leases.entry(name.to_owned()).or_default();
        lease.is_released = true;
        if let Some((_, grant)) = &lease.grant {
            self.proxies.entry(grant.proxy.clone()).or_default().held -= 1;
        }
    }

    /// Records that the lease is deleted, or was refused and is not asked for again.
    pub(crate) fn ended(&mut self, name: &str) {
        self.lease(name).ended = Some(self.next_step());
    }

    /// Checks a list of all leases that was requested at `begun`, in which `None` stands for a lease that is not bound.
    /// Returns the names of the leases that nobody holds, because the server has carried out an unanswered create late.
    pub(crate) fn compare(
        &mut self,
        begun: Step,
        listed: &HashMap<String, Option<Grant>>,
    ) -> Vec<String> {
        let unknown = listed
            .keys()
            .filter(|name| !self.leases.contains_key(*name));
        self.doubled
            .extend(unknown.map(|name| format!("nobody asked for {name}")));
        let mut late = Vec::new();
        for (name, lease) in &self.leases {
            let found = listed.get(name);
            let granted = lease.grant_before(begun);
            let listed_grant = found.and_then(Option::as_ref);
            // A lease that was granted before the list, and is still held, must be listed with that grant.
            let must_be_listed = granted.is_some() && !lease.is_released;
            if must_be_listed && listed_grant != granted {
                self.lost
                    .push(format!("{name} was {granted:?}, and is {found:?}"));
            }
            // A name that had ended before the list may be listed only as a new lease from a late create.
            if found.is_some() && lease.has_ended_before(begun) {
                let is_same_lease =
                    matches!((granted, listed_grant), (Some(old), Some(new)) if old.uid == new.uid);
                if lease.may_come_late && !is_same_lease {
                    late.push(name.clone());
                } else {
                    self.doubled
                        .push(format!("{name} had ended, and is {found:?}"));
                }
            }
        }
        late
    }
}
