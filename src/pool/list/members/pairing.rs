//! Finds out which member of a pool belongs to which line of its list of proxies. It does no I/O.
//!
//! A member stays when its password changes: it belongs to the line with its endpoint and user
//! name. Some vendors put the session into the password, so that several lines share the endpoint
//! and the user name. Each password is then another exit, and a changed one is another member.
//!
//! A refused line keeps the members that it may be about, so that a mistake in a line costs no proxy.
//!
//! A member is *unlisted* if the pool has begun to drain it, because its line was removed.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use crawl_api::endpoint::Endpoint;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, generated_secret_name};
use proxy_list::{ListedEndpoint, Mention};

use super::{member_name, works};
use crate::pool::list::secrets::ListData;
use crate::pool::member::Member;

/// A member, with the facts by which it is matched with a line.
pub(super) struct Candidate {
    pub proxy: Arc<Proxy>,
    pub member: Member,
    /// The member's present endpoint and credentials, in the form of a line. It is `None` if they
    /// cannot be read.
    as_line: Option<ListedEndpoint>,
    /// The UID of the owner of the member's Secret.
    secret_owner: Option<String>,
    /// The endpoint that may receive the credentials in the member's Secret.
    issued_for: Option<String>,
}

/// A candidate is large, and each round of pairing moves it.
pub(super) type BoxedCandidate = Box<Candidate>;

/// Pairs lines with members, in several rounds. Each round looks only at what is still unpaired.
pub(super) struct Pairing<'a> {
    pub pairs: Vec<(&'a ListedEndpoint, BoxedCandidate)>,
    pub unpaired_lines: Vec<&'a ListedEndpoint>,
    pub unpaired_members: Vec<BoxedCandidate>,
    /// The members that a refused line may be about. They stay as they are.
    pub mentioned_members: Vec<BoxedCandidate>,
}

impl Candidate {
    fn new(proxy: Arc<Proxy>, member: Member, list: &ListData) -> Self {
        let stored = list.stored.get(&generated_secret_name(&member.name));
        // Somebody may have given the member another Secret. It still belongs to the same line.
        let needs_credentials = proxy.credentials_secret().is_some();
        let as_line = match (proxy.spec.endpoint.clone(), stored) {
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
            as_line,
            secret_owner: stored.and_then(|stored| stored.owner.clone()),
            issued_for: stored.and_then(|stored| stored.issued_for.clone()),
            member,
            proxy,
        }
    }

    /// How a refused line would name this member. No such line ends a drain, so an unlisted member
    /// has `None`.
    fn as_mention(&self) -> Option<Mention> {
        if self.proxy.is_unlisted() {
            return None;
        }
        let endpoint = self.proxy.spec.endpoint.as_ref()?;
        let login = self
            .as_line
            .as_ref()
            .and_then(|line| line.credentials.as_ref());
        Some(Mention {
            host: endpoint.host.clone(),
            port: endpoint.port,
            username: login
                .map(|login| login.username.clone())
                .unwrap_or_default(),
        })
    }

    /// Whether the member works, and its line now has other credentials.
    pub(super) fn works_with_other_password(&self, line: &ListedEndpoint) -> bool {
        works(&self.member) && self.as_line.as_ref().is_some_and(|own| own != line)
    }

    /// Whether the credentials have changed, or the Secret does not belong to the member and its endpoint yet.
    pub(super) fn needs_secret(&self, line: &ListedEndpoint) -> bool {
        let is_other = |endpoint: &String| *endpoint != line.endpoint.to_string();
        let has_changed = self.as_line.as_ref() != Some(line);
        let belongs_elsewhere = self.secret_owner.as_ref() != Some(&self.member.uid)
            || self.issued_for.as_ref().is_some_and(is_other);
        line.credentials.is_some() && (has_changed || belongs_elsewhere)
    }
}

impl<'a> Pairing<'a> {
    /// Runs all rounds. The most exact comes first, so that a looser match cannot take a line from
    /// the member that equals it.
    pub(super) fn of(
        pool: &ProxyPool,
        list: &'a ListData,
        members: Vec<(Arc<Proxy>, Member)>,
    ) -> Self {
        let mut pairing = Self::new(list, members);
        pairing.pair_unchanged();
        let unmatched = pairing.keep_mentioned_logins(&list.mentions);
        pairing.pair_changed_passwords(list);
        pairing.pair_lost_secrets(pool);
        pairing.keep_mentioned_addresses(&unmatched);
        pairing
    }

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
            mentioned_members: Vec::new(),
        }
    }

    /// Pairs the lines and members that are equal, including their passwords.
    fn pair_unchanged(&mut self) {
        self.pair_by_key(
            |line| Some(line.clone()),
            |candidate| candidate.as_line.clone(),
        );
    }

    /// Keeps the members whose host, port and user name a refused line has. Returns the mentions that
    /// are left without a member.
    fn keep_mentioned_logins<'list>(&mut self, mentions: &'list [Mention]) -> Vec<&'list Mention> {
        let mut lacking_members: HashMap<&Mention, usize> = HashMap::new();
        for mention in mentions {
            *lacking_members.entry(mention).or_default() += 1;
        }
        self.keep(|member| {
            let Some(lacking) = lacking_members.get_mut(member) else {
                return false;
            };
            *lacking = lacking.saturating_sub(1);
            true
        });
        lacking_members.retain(|_, lacking| *lacking > 0);
        lacking_members.into_keys().collect()
    }

    /// Keeps all members with the host and the port of a line whose user name was unreadable, or
    /// fits nobody.
    fn keep_mentioned_addresses(&mut self, mentions: &[&Mention]) {
        let addresses: HashSet<_> = mentions
            .iter()
            .map(|mention| (mention.host.clone(), mention.port))
            .collect();
        self.keep(|member| addresses.contains(&(member.host.clone(), member.port)));
    }

    fn keep(&mut self, mut is_mentioned: impl FnMut(&Mention) -> bool) {
        let kept = self.unpaired_members.extract_if(.., |candidate| {
            candidate
                .as_mention()
                .is_some_and(|member| is_mentioned(&member))
        });
        self.mentioned_members.extend(kept);
    }

    /// Pairs the lines and members that differ only in the password. It skips logins that occur
    /// several times, because only their passwords tell them apart. It also skips unlisted members.
    fn pair_changed_passwords(&mut self, list: &ListData) {
        if self.is_finished() {
            return;
        }
        let paired_members = self.pairs.iter().map(|(_, candidate)| candidate);
        let all_members = paired_members.chain(&self.unpaired_members);
        let ambiguous = ambiguous_logins(list, all_members.map(|candidate| &**candidate));
        let unique_login = |line: &ListedEndpoint| {
            let login = without_password(line);
            if ambiguous.contains(&login) {
                return None;
            }
            Some(login)
        };
        self.pair_by_key(unique_login, |candidate| {
            if candidate.proxy.is_unlisted() {
                return None;
            }
            candidate.as_line.as_ref().and_then(unique_login)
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
                if candidate.as_line.is_some() {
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
pub(super) type Login = (Endpoint, Option<String>);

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
    let staying = candidates.filter(|candidate| !candidate.proxy.is_unlisted());
    for member in staying.filter_map(|candidate| candidate.as_line.as_ref()) {
        let login = without_password(member);
        let is_first = members.insert(login.clone());
        if !is_first {
            ambiguous.insert(login);
        }
    }
    ambiguous
}

pub(super) fn without_password(line: &ListedEndpoint) -> Login {
    let username = line
        .credentials
        .as_ref()
        .map(|credentials| credentials.username.clone());
    (line.endpoint.clone(), username)
}
