//! Compares a pool's list of proxies with its members, and finds the members to create, change and
//! remove. The pool has one member for each line of the list. This module does no I/O.
//!
//! A member stays when its password changes: it belongs to the line with its endpoint and user
//! name. Some vendors put the session into the password, so that several lines share the endpoint
//! and the user name. Each password is then another exit, and a changed one is another member.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use crawl_api::conditions as c;
use crawl_api::endpoint::Endpoint;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, generated_secret_name};
use proxy_dial::list::{ListedEndpoint, UnusedLine};
use runtime_kit::plural::count_with;
use sha2::{Digest, Sha256};

use super::expectations::Expected;
use super::kept_members::{Counts, Doubt, History};
use super::list_secrets::{ListData, Unreadable};
use super::member::{self, Member, Readiness};
use super::plan::batch_size;

/// The largest number of lines or columns that a condition names.
const MAX_LINES: usize = 10;
/// The length to which a message shortens the name of a column.
const MAX_NAME_BYTES: usize = 40;

/// A pool's list, compared with its members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ListState {
    /// The reason and the message of the condition ListValid; `None` if every line is used.
    pub problem: Option<(&'static str, String)>,
    /// How many members the pool should have: one for each valid line, and those that stay without
    /// a line. If the list cannot be read, it is the number of members that stay.
    pub endpoints: usize,
    /// How many valid lines the list has.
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
    /// Members that are drained, although their lines are in the list again.
    pub relisted: Vec<Member>,
    /// Members without a line that are not drained yet.
    pub unlisted: Vec<Member>,
    /// Members without a line and without leases.
    pub drained: Vec<Member>,
    /// The names of the members without a line that stay because they are paused.
    pub paused: Vec<String>,
}

/// A member, with the facts by which it is matched with a line.
struct Candidate {
    proxy: Arc<Proxy>,
    member: Member,
    /// The member's endpoint and credentials, or `None` if they cannot be read.
    listed: Option<ListedEndpoint>,
    /// The UID of the owner of the member's Secret.
    secret_owner: Option<String>,
    /// The endpoint that may receive the credentials in the member's Secret.
    issued_for: Option<String>,
}

impl ListState {
    /// Compares the list with the members. Returns the result, and the members that stay.
    ///
    /// `taken_names` has the names of all Proxies in the namespace.
    pub(super) fn new(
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
        let mut state = Self {
            problem: problem(list),
            ignored_columns: describe_ignored(&list.ignored_columns),
            endpoints: list.endpoints.len(),
            lines: list.endpoints.len(),
            ..Self::default()
        };
        let mut lines: Vec<_> = list.endpoints.iter().collect();
        let batch = batch_size(members.len());
        let mut candidates: Vec<_> = members
            .into_iter()
            .map(|(proxy, member)| Box::new(Candidate::new(proxy, member, list)))
            .collect();
        candidates.sort_by_cached_key(|candidate| {
            let Member { created, name, .. } = &candidate.member;
            (candidate.proxy.is_unlisted(), *created, name.clone())
        });
        // The first round pairs the lines and members that are equal, including their passwords.
        let mut pairs = pair(
            &mut lines,
            &mut candidates,
            |line| Some(line.clone()),
            |candidate| candidate.listed.clone(),
        );
        // The second round ignores passwords, and so pairs the members whose password has changed.
        // It skips logins that occur several times, because only their passwords tell them apart.
        let ambiguous = if lines.is_empty() || candidates.is_empty() {
            HashSet::new()
        } else {
            let paired = pairs.iter().map(|(_, candidate)| candidate);
            ambiguous_logins(
                list,
                paired.chain(&candidates).map(|candidate| &**candidate),
            )
        };
        let unambiguous = |listed: &ListedEndpoint| {
            Some(without_password(listed)).filter(|login| !ambiguous.contains(login))
        };
        pairs.extend(pair(
            &mut lines,
            &mut candidates,
            unambiguous,
            |candidate| {
                candidate
                    .listed
                    .as_ref()
                    .filter(|_| !candidate.proxy.is_unlisted())
                    .and_then(unambiguous)
            },
        ));
        // The third round pairs the members whose Secret was deleted, so that only their name shows
        // their line. Anybody can choose that name, so the endpoint has to match too.
        pairs.extend(pair(
            &mut lines,
            &mut candidates,
            |line| Some((member_name(pool, line, 0), line.endpoint.clone())),
            |candidate| {
                let name = &candidate.member.name;
                let endpoint = candidate.proxy.spec.endpoint.clone()?;
                candidate.listed.is_none().then(|| (name.clone(), endpoint))
            },
        ));
        let mut staying = Vec::with_capacity(pairs.len());
        for (line, candidate) in pairs {
            let member = &candidate.member;
            if list.download.is_some() && candidate.works_with_other_password(line) {
                state.new_passwords.push((member.clone(), line.clone()));
            } else if candidate.needs_secret(line) {
                state.outdated_secrets.push((member.clone(), line.clone()));
            }
            if candidate.proxy.is_unlisted() {
                state.relisted.push(member.clone());
            }
            staying.push(candidate.member);
        }
        for candidate in candidates {
            state.add_member_without_line(*candidate);
        }
        state.missing = name_members(pool, lines, taken_names, expected, batch);
        let working = staying.iter().filter(|member| works(member)).count();
        if working == 0 && state.problem.is_none() {
            let ignored = state.ignored_columns.clone();
            state.problem = ignored.map(|message| (c::REASON_LOGIN_NOT_FOUND, message));
        }
        let kept_without_line = state.hold_back_doubtful_changes(list, working);
        staying.extend(kept_without_line);
        (state, staying)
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
    fn hold_back_doubtful_changes(&mut self, list: &ListData, working: usize) -> Vec<Member> {
        let Some(mut download) = list.download.clone() else {
            return Vec::new();
        };
        let (mut keep, doubt) = download.keep(Counts {
            lines: list.endpoints.len(),
            working,
            dropped: self.unlisted.len(),
            dropped_working: self.unlisted.iter().filter(|member| works(member)).count(),
        });
        // While no line works, failing members without a line stay too, because they may recover.
        // They are removed only if new members have to be created, so that members do not pile up
        // until a quota for Proxies refuses the new ones.
        if doubt == Doubt::NothingWorks && self.missing.is_empty() {
            keep = self.unlisted.len();
        }
        // Working members sort last, so they are the first to be kept.
        self.unlisted.sort_by_key(works);
        let kept = self.unlisted.split_off(self.unlisted.len() - keep);
        self.endpoints += keep;
        download.record_working(working);
        self.needs_download = download.has_stopped_working(working);
        let mut doubts = Vec::new();
        if keep > 0 {
            doubts.push(format!(
                "{}, because {doubt}",
                count_with(
                    keep,
                    "member stays although the downloaded list lacks its line",
                    "members stay although the downloaded list lacks their lines"
                )
            ));
            self.needs_download |= doubt == Doubt::Shorter;
        }
        if !self.new_passwords.is_empty() {
            doubts.push(format!(
                "{} the password that works until a probe with the new password succeeds",
                count_with(self.new_passwords.len(), "member keeps", "members keep")
            ));
            self.needs_download = true;
        }
        if download.passwords_failed {
            self.new_passwords.clear();
        }
        if !doubts.is_empty() {
            doubts.extend(self.problem.take().map(|(_, message)| message));
            self.problem = Some((c::REASON_LIST_UNCONFIRMED, doubts.join(". Also, ")));
        }
        self.history = Some(download.history);
        kept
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

impl Candidate {
    fn new(proxy: Arc<Proxy>, member: Member, list: &ListData) -> Self {
        let stored = list.stored.get(&generated_secret_name(&member.name));
        // Somebody may have given the member another Secret. It still belongs to the same line.
        // `Some(None)` means that it needs no credentials, and `None` that they cannot be read.
        let credentials = match proxy.credentials_secret() {
            None => Some(None),
            Some(_) => stored.map(|stored| Some(stored.credentials.clone())),
        };
        let endpoint = proxy.spec.endpoint.clone();
        let listed = endpoint
            .zip(credentials)
            .map(|(endpoint, credentials)| ListedEndpoint {
                endpoint,
                credentials,
            });
        Self {
            listed,
            secret_owner: stored.and_then(|stored| stored.owner.clone()),
            issued_for: stored.and_then(|stored| stored.issued_for.clone()),
            member,
            proxy,
        }
    }

    fn works_with_other_password(&self, line: &ListedEndpoint) -> bool {
        works(&self.member) && self.listed.as_ref().is_some_and(|listed| listed != line)
    }

    /// Whether the credentials have changed, or the Secret does not belong to the member and its endpoint yet.
    fn needs_secret(&self, line: &ListedEndpoint) -> bool {
        let is_other = |endpoint: &String| *endpoint != line.endpoint.to_string();
        let has_changed = self.listed.as_ref() != Some(line);
        let belongs_elsewhere = self.secret_owner.as_ref() != Some(&self.member.uid)
            || self.issued_for.as_ref().is_some_and(is_other);
        line.credentials.is_some() && (has_changed || belongs_elsewhere)
    }
}

fn works(member: &Member) -> bool {
    member.readiness == Readiness::Ready
}

/// Takes lines and members with equal keys out of both lists, in pairs.
fn pair<'a, C, K: Eq + Hash>(
    lines: &mut Vec<&'a ListedEndpoint>,
    candidates: &mut Vec<C>,
    line_key: impl Fn(&ListedEndpoint) -> Option<K>,
    member_key: impl Fn(&C) -> Option<K>,
) -> Vec<(&'a ListedEndpoint, C)> {
    if lines.is_empty() || candidates.is_empty() {
        return Vec::new();
    }
    let mut by_key: HashMap<K, VecDeque<usize>> = HashMap::new();
    for (index, candidate) in candidates.iter().enumerate() {
        if let Some(key) = member_key(candidate) {
            by_key.entry(key).or_default().push_back(index);
        }
    }
    let mut line_of = HashMap::new();
    lines.retain(|line| {
        let indexes = line_key(line).and_then(|key| by_key.get_mut(&key));
        let index = indexes.and_then(VecDeque::pop_front);
        if let Some(index) = index {
            line_of.insert(index, *line);
        }
        index.is_none()
    });
    let mut pairs = Vec::new();
    let mut unpaired = Vec::new();
    for (index, candidate) in candidates.drain(..).enumerate() {
        match line_of.remove(&index) {
            Some(line) => pairs.push((line, candidate)),
            None => unpaired.push(candidate),
        }
    }
    *candidates = unpaired;
    pairs
}

/// An endpoint and a user name.
type Login = (Endpoint, Option<String>);

/// The logins that several lines or several members share, so that only the password tells them
/// apart.
fn ambiguous_logins<'a>(
    list: &ListData,
    candidates: impl Iterator<Item = &'a Candidate>,
) -> HashSet<Login> {
    let mut ambiguous = HashSet::new();
    let mut lines = HashSet::new();
    for line in &*list.endpoints {
        let login = without_password(line);
        let is_first = lines.insert(login.clone());
        if !is_first {
            ambiguous.insert(login);
        }
    }
    let mut members = HashSet::new();
    let listed = candidates.filter(|candidate| !candidate.proxy.is_unlisted());
    for member in listed.filter_map(|candidate| candidate.listed.as_ref()) {
        let login = without_password(member);
        let is_first = members.insert(login.clone());
        if !is_first {
            ambiguous.insert(login);
        }
    }
    ambiguous
}

fn without_password(listed: &ListedEndpoint) -> Login {
    let username = listed
        .credentials
        .as_ref()
        .map(|credentials| credentials.username.clone());
    (listed.endpoint.clone(), username)
}

/// Chooses the names of at most `batch` new members. Leaves out those that were created and that the cache does not show.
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
    let mut attempts = HashMap::new();
    for line in lines {
        if members.len() == batch {
            break;
        }
        let attempts = attempts.entry(without_password(line)).or_insert(0..);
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

/// The reason and the message of the condition `ListValid`, if some lines are not used.
fn problem(list: &ListData) -> Option<(&'static str, String)> {
    let ListData {
        endpoints, unused, ..
    } = list;
    let lines = endpoints.len() + unused.len();
    let message = || {
        let unused_lines = describe(unused);
        let verb = if unused.len() == 1 { "is" } else { "are" };
        format!(
            "{} of {lines} lines {verb} not used{unused_lines}",
            unused.len()
        )
    };
    (!unused.is_empty()).then(|| (c::REASON_INVALID_LINES, message()))
}

/// A sentence that names the ignored columns of a list, if there are any.
fn describe_ignored(columns: &[String]) -> Option<String> {
    let quoted = |name: &String| format!("{:?}", runtime_kit::shortened(name, MAX_NAME_BYTES));
    let mut names: Vec<_> = columns.iter().take(MAX_LINES).map(quoted).collect();
    if columns.len() > MAX_LINES {
        names.push(format!("and {} more", columns.len() - MAX_LINES));
    }
    (!names.is_empty()).then(|| {
        format!(
            "the proxies have no login, and these columns are ignored: {}. If the login is among them, rename its \
             columns to username and password",
            names.join(", ")
        )
    })
}

/// The first lines that are not used, and why.
pub(super) fn describe(unused: &[UnusedLine]) -> String {
    let mut lines: Vec<_> = unused.iter().map(ToString::to_string).collect();
    if lines.len() > MAX_LINES {
        lines.truncate(MAX_LINES);
        lines.push(format!("and {} more", unused.len() - MAX_LINES));
    }
    if lines.is_empty() {
        String::new()
    } else {
        format!(": {}", lines.join("; "))
    }
}
