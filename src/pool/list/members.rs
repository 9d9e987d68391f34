//! Compares a pool's list of proxies with its members, and finds the members to create, change and
//! remove. The pool has one member for each line of the list. This module does no I/O.
//!
//! [`ListState::new`] takes these steps:
//!
//! 1. [`pairing`] finds the line of each member.
//! 2. A member with a line may need other credentials. One without a line is marked as *unlisted*,
//!    which drains it, and is deleted when its leases have ended. One whose line is refused stays.
//! 3. Each line without a member gets a name for a new one.
//! 4. If the list was downloaded, changes that would cost working members are held back until they
//!    are confirmed. [`super::kept_members`] has the rules for that.

mod messages;
mod pairing;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, generated_secret_name};
use proxy_list::ListedEndpoint;
use runtime_kit::plural::count_with;
use sha2::{Digest, Sha256};

pub(in crate::pool) use self::messages::describe;
use self::messages::{describe_ignored, problem};
use self::pairing::{Candidate, Pairing, without_password};
use super::kept_members::{Counts, Doubt, Download, History, Kept};
use super::secrets::{ListData, Unreadable};
use crate::pool::expectations::Expected;
use crate::pool::member::{self, Member, Readiness};
use crate::pool::plan::batch_size;

/// A pool's list, compared with its members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::pool) struct ListState {
    /// The reason and the message of the condition ListValid; `None` if every line is used.
    pub problem: Option<(&'static str, String)>,
    /// How many members the pool should have: one for each valid line, and those that stay without
    /// a line. If the list cannot be read, it is the number of members that stay.
    pub endpoints: usize,
    /// How many valid lines the list has, plus the refused ones whose members stay.
    pub lines: usize,
    /// A sentence about the columns that may have the login, if the list seems to have none.
    pub ignored_columns: Option<String>,
    /// What the pool has to remember about a downloaded list.
    pub history: Option<History>,
    /// Whether the list should be downloaded again early, to confirm a suspicious change or
    /// because its proxies have stopped working.
    pub needs_download: bool,
    /// Lines without a member, each with the name for it. There are no more than one reconciliation
    /// creates.
    pub missing: Vec<(String, ListedEndpoint)>,
    /// Members whose Secret has to be written.
    pub outdated_secrets: Vec<(Member, ListedEndpoint)>,
    /// Working members for which a downloaded list has another password. It is tried before it is written.
    pub new_passwords: Vec<(Member, ListedEndpoint)>,
    /// Members that are marked as unlisted, although their lines are in the list again.
    pub relisted: Vec<Member>,
    /// Members without a line that still have to be marked as unlisted, which begins their drain.
    pub unlisted: Vec<Member>,
    /// Members without a line and without leases.
    pub drained: Vec<Member>,
    /// The names of the members without a line that stay because they are paused.
    pub paused: Vec<String>,
}

impl ListState {
    /// Compares the list with the members. Returns the result, and the members that stay.
    ///
    /// `taken_names` has the names of all Proxies in the namespace.
    pub(in crate::pool) fn new(
        pool: &ProxyPool,
        list: &Result<ListData, Unreadable>,
        members: Vec<(Arc<Proxy>, Member)>,
        taken_names: &HashSet<String>,
        expected: &Expected,
    ) -> (Self, Vec<Member>) {
        let list = match list {
            Ok(list) if !list.endpoints.is_empty() => list,
            Ok(ListData { unused, .. }) => {
                let lines = describe(unused);
                let message = format!("the list has no valid line, so nothing changes{lines}");
                return Self::unchanged(c::REASON_LIST_EMPTY, message, members);
            },
            Err(Unreadable { reason, message }) => {
                let message = format!("{message}. Until then nothing changes");
                return Self::unchanged(reason, message, members);
            },
        };
        // Members without a login would replace all that have one. A download has probes against that.
        let has_login = |(_, member): &(Arc<Proxy>, Member)| {
            list.stored
                .contains_key(&generated_secret_name(&member.name))
        };
        let ignored_columns = describe_ignored(&list.ignored_columns);
        if let Some(ignored) = &ignored_columns
            && list.download.is_none()
            && members.iter().any(has_login)
        {
            let message =
                format!("{ignored}, and otherwise remove them. Until then nothing changes");
            return Self::unchanged(c::REASON_LOGIN_NOT_FOUND, message, members);
        }
        let batch = batch_size(members.len());
        let pairing = Pairing::of(pool, list, members);
        let mentioned = pairing.mentioned_members.len();
        let lines = list.endpoints.len() + mentioned;
        let mut state = Self {
            problem: problem(list, mentioned),
            ignored_columns,
            endpoints: lines,
            lines,
            ..Self::default()
        };

        let mut staying = Vec::with_capacity(lines);
        for candidate in pairing.mentioned_members {
            staying.push(candidate.member);
        }
        for (line, candidate) in pairing.pairs {
            state.add_member_with_line(list, &candidate, line);
            staying.push(candidate.member);
        }
        for candidate in pairing.unpaired_members {
            state.add_member_without_line(*candidate);
        }
        state.missing = name_members(pool, pairing.unpaired_lines, taken_names, expected, batch);

        let working = staying.iter().filter(|member| works(member)).count();
        if working == 0 && state.problem.is_none() {
            let ignored = state.ignored_columns.clone();
            state.problem = ignored.map(|message| (c::REASON_LOGIN_NOT_FOUND, message));
        }
        if let Some(download) = list.download.clone() {
            let kept_without_line = state.hold_back_doubtful_changes(download, working);
            staying.extend(kept_without_line);
        }
        (state, staying)
    }

    /// Notes what a member needs to match its line: other credentials, or the end of its drain.
    fn add_member_with_line(
        &mut self,
        list: &ListData,
        candidate: &Candidate,
        line: &ListedEndpoint,
    ) {
        let member = &candidate.member;
        if list.download.is_some() && candidate.works_with_other_password(line) {
            self.new_passwords.push((member.clone(), line.clone()));
        } else if candidate.needs_secret(line) {
            self.outdated_secrets.push((member.clone(), line.clone()));
        }
        if candidate.proxy.is_unlisted() {
            self.relisted.push(member.clone());
        }
    }

    /// Notes the next step for a member that has no line: it is first drained, and then deleted.
    fn add_member_without_line(&mut self, candidate: Candidate) {
        let Candidate { proxy, member, .. } = candidate;
        let drained = proxy.condition(c::DRAINED);
        if !proxy.is_unlisted() {
            self.unlisted.push(member);
        } else if member.is_paused {
            self.paused.push(member.name);
        } else if drained.is_some_and(|drained| drained.status == "True") {
            self.drained.push(member);
        }
    }

    /// Holds back the changes by which a downloaded list would take working members away. `working` is the number of
    /// members that have a line and work. Returns the members that stay without a line.
    ///
    /// This must run last. It reads `missing`, and takes members out of `unlisted` and
    /// `new_passwords` again.
    fn hold_back_doubtful_changes(
        &mut self,
        mut download: Download,
        working: usize,
    ) -> Vec<Member> {
        let mut kept = download.record_and_decide(Counts {
            lines: self.lines,
            working,
            dropped: self.unlisted.len(),
            dropped_working: self.unlisted.iter().filter(|member| works(member)).count(),
        });
        // While no line works, failing members without a line stay too, because they may recover.
        // They are removed only if new members have to be created, so that members do not pile up
        // until a quota for Proxies refuses the new ones.
        if kept.doubt == Doubt::NothingWorks && self.missing.is_empty() {
            kept.members = self.unlisted.len();
        }
        // Working members sort last, so they are the first to be kept.
        self.unlisted.sort_by_key(works);
        let kept_members = self.unlisted.split_off(self.unlisted.len() - kept.members);
        self.endpoints += kept.members;

        // This comes before `has_stopped_working`, because a new download resets the peak with
        // which that compares.
        download.record_working(working);
        let awaits_confirmation = kept.members > 0 && kept.doubt == Doubt::Shorter;
        let has_new_passwords = !self.new_passwords.is_empty();
        self.needs_download =
            download.has_stopped_working(working) || awaits_confirmation || has_new_passwords;

        // The problem also counts passwords that have failed, so it is set before they are dropped.
        self.report_doubts(kept);
        if download.passwords_failed {
            self.new_passwords.clear();
        }
        self.history = Some(download.history);
        kept_members
    }

    /// Makes the changes that are held back the list's problem, if there are any. An earlier
    /// problem moves to the end of the message.
    fn report_doubts(&mut self, kept: Kept) {
        let mut doubts = Vec::new();
        if kept.members > 0 {
            let members_stay = count_with(
                kept.members,
                "member stays although the downloaded list lacks its line",
                "members stay although the downloaded list lacks their lines",
            );
            doubts.push(format!("{members_stay}, because {}", kept.doubt));
        }
        if !self.new_passwords.is_empty() {
            doubts.push(format!(
                "{} the password that works until a probe with the new password succeeds",
                count_with(self.new_passwords.len(), "member keeps", "members keep")
            ));
        }
        if doubts.is_empty() {
            return;
        }
        if let Some((_, earlier_message)) = self.problem.take() {
            doubts.push(earlier_message);
        }
        self.problem = Some((c::REASON_LIST_UNCONFIRMED, doubts.join(". Also, ")));
    }

    /// The state of a pool whose list cannot be used, so that its members stay as they are.
    fn unchanged(
        reason: &'static str,
        message: String,
        members: Vec<(Arc<Proxy>, Member)>,
    ) -> (Self, Vec<Member>) {
        let staying: Vec<_> = members
            .into_iter()
            .filter(|(proxy, _)| !proxy.is_unlisted())
            .map(|(_, member)| member)
            .collect();
        let state = Self {
            problem: Some((reason, message)),
            endpoints: staying.len(),
            ..Self::default()
        };
        (state, staying)
    }
}

fn works(member: &Member) -> bool {
    member.readiness == Readiness::Ready
}

/// Chooses the names of at most `batch` new members. Leaves out those that were created and that the cache does not show.
///
/// If a line's name is taken, the line gets the name of the next *attempt*: 0, 1, 2 and so on.
fn name_members(
    pool: &ProxyPool,
    lines: Vec<&ListedEndpoint>,
    taken_names: &HashSet<String>,
    expected: &Expected,
    batch: usize,
) -> Vec<(String, ListedEndpoint)> {
    let mut chosen = HashSet::new();
    let mut members = Vec::new();
    // Lines that differ only in the password try the same sequence of names. There may be thousands
    // of them, so each continues at the attempt where the previous one stopped.
    let mut attempts_by_login = HashMap::new();
    for line in lines {
        if members.len() == batch {
            break;
        }
        let attempts = attempts_by_login
            .entry(without_password(line))
            .or_insert(0..);
        let mut names = attempts.map(|attempt| member_name(pool, line, attempt));
        let name = names.find(|name| !taken_names.contains(name) && !chosen.contains(name));
        if let Some(name) = name {
            chosen.insert(name.clone());
            if !expected.created.contains_key(&name) {
                members.push((name, line.clone()));
            }
        }
    }
    members
}

/// The name of the member for a line. It stays the same when the line is removed and comes back later. The
/// password has no part in it, because names are public.
fn member_name(pool: &ProxyPool, line: &ListedEndpoint, attempt: u32) -> String {
    let (endpoint, username) = without_password(line);
    let text = format!("{endpoint} {attempt} {}", username.unwrap_or_default());
    member::build_name(pool, Sha256::digest(text).as_slice())
}
