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
use super::kept_members::{Counts, Doubt, Download, History, Kept};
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

/// A candidate is large, and each round of pairing moves it.
type BoxedCandidate = Box<Candidate>;

/// Pairs lines with members, in several rounds. Each round looks only at what is still unpaired.
struct Pairing<'a> {
    pairs: Vec<(&'a ListedEndpoint, BoxedCandidate)>,
    unpaired_lines: Vec<&'a ListedEndpoint>,
    unpaired_members: Vec<BoxedCandidate>,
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
        let batch = batch_size(members.len());
        let mut pairing = Pairing::new(list, members);
        pairing.pair_unchanged();
        pairing.pair_changed_passwords(list);
        pairing.pair_lost_secrets(pool);

        let mut staying = Vec::with_capacity(pairing.pairs.len());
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

impl Candidate {
    fn new(proxy: Arc<Proxy>, member: Member, list: &ListData) -> Self {
        let stored = list.stored.get(&generated_secret_name(&member.name));
        // Somebody may have given the member another Secret. It still belongs to the same line.
        let needs_credentials = proxy.credentials_secret().is_some();
        let listed = match (proxy.spec.endpoint.clone(), stored) {
            (Some(endpoint), _) if !needs_credentials => Some(ListedEndpoint {
                endpoint,
                credentials: None,
            }),
            (Some(endpoint), Some(stored)) => Some(ListedEndpoint {
                endpoint,
                credentials: Some(stored.credentials.clone()),
            }),
            (Some(_), None) | (None, _) => None,
        };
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

impl<'a> Pairing<'a> {
    /// Begins with nothing paired. If several members fit a line, one that is not being drained
    /// gets it, and among those the oldest.
    fn new(list: &'a ListData, members: Vec<(Arc<Proxy>, Member)>) -> Self {
        let mut candidates: Vec<_> = members
            .into_iter()
            .map(|(proxy, member)| Box::new(Candidate::new(proxy, member, list)))
            .collect();
        candidates.sort_by_cached_key(|candidate| {
            let Member { created, name, .. } = &candidate.member;
            (candidate.proxy.is_unlisted(), *created, name.clone())
        });
        Self {
            pairs: Vec::new(),
            unpaired_lines: list.endpoints.iter().collect(),
            unpaired_members: candidates,
        }
    }

    /// Pairs the lines and members that are equal, including their passwords.
    fn pair_unchanged(&mut self) {
        self.pair_by_key(
            |line| Some(line.clone()),
            |candidate| candidate.listed.clone(),
        );
    }

    /// Pairs the lines and members that differ only in the password. It skips logins that occur
    /// several times, because only their passwords tell them apart.
    fn pair_changed_passwords(&mut self, list: &ListData) {
        if self.is_finished() {
            return;
        }
        let paired_members = self.pairs.iter().map(|(_, candidate)| candidate);
        let all_members = paired_members.chain(&self.unpaired_members);
        let ambiguous = ambiguous_logins(list, all_members.map(|candidate| &**candidate));
        let unique_login = |listed: &ListedEndpoint| {
            let login = without_password(listed);
            if ambiguous.contains(&login) {
                return None;
            }
            Some(login)
        };
        self.pair_by_key(unique_login, |candidate| {
            if candidate.proxy.is_unlisted() {
                return None;
            }
            candidate.listed.as_ref().and_then(unique_login)
        });
    }

    /// Pairs the members whose Secret was deleted, so that only their name shows their line.
    /// Anybody can choose that name, so the endpoint has to match too.
    fn pair_lost_secrets(&mut self, pool: &ProxyPool) {
        let first_attempt = 0;
        self.pair_by_key(
            |line| {
                Some((
                    member_name(pool, line, first_attempt),
                    line.endpoint.clone(),
                ))
            },
            |candidate| {
                if candidate.listed.is_some() {
                    return None;
                }
                let endpoint = candidate.proxy.spec.endpoint.clone()?;
                Some((candidate.member.name.clone(), endpoint))
            },
        );
    }

    /// Whether no further pair is possible.
    fn is_finished(&self) -> bool {
        self.unpaired_lines.is_empty() || self.unpaired_members.is_empty()
    }

    /// Pairs each line with the first member that has the same key. Whatever has the key `None`
    /// stays unpaired.
    fn pair_by_key<K: Eq + Hash>(
        &mut self,
        line_key: impl Fn(&ListedEndpoint) -> Option<K>,
        member_key: impl Fn(&Candidate) -> Option<K>,
    ) {
        if self.is_finished() {
            return;
        }
        // Here a member is known by its index in `unpaired_members`.
        let mut members_by_key: HashMap<K, VecDeque<usize>> = HashMap::new();
        for (index, candidate) in self.unpaired_members.iter().enumerate() {
            if let Some(key) = member_key(candidate) {
                members_by_key.entry(key).or_default().push_back(index);
            }
        }
        let mut line_by_member = HashMap::new();
        for line in std::mem::take(&mut self.unpaired_lines) {
            let fitting = line_key(line).and_then(|key| members_by_key.get_mut(&key));
            if let Some(index) = fitting.and_then(VecDeque::pop_front) {
                line_by_member.insert(index, line);
            } else {
                self.unpaired_lines.push(line);
            }
        }
        let candidates = std::mem::take(&mut self.unpaired_members);
        for (index, candidate) in candidates.into_iter().enumerate() {
            match line_by_member.remove(&index) {
                Some(line) => self.pairs.push((line, candidate)),
                None => self.unpaired_members.push(candidate),
            }
        }
    }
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

/// The reason and the message of the condition `ListValid`, if some lines are not used.
fn problem(list: &ListData) -> Option<(&'static str, String)> {
    let ListData {
        endpoints, unused, ..
    } = list;
    if unused.is_empty() {
        return None;
    }
    let lines = endpoints.len() + unused.len();
    let unused_lines = describe(unused);
    let verb = if unused.len() == 1 { "is" } else { "are" };
    let message = format!(
        "{} of {lines} lines {verb} not used{unused_lines}",
        unused.len()
    );
    Some((c::REASON_INVALID_LINES, message))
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
