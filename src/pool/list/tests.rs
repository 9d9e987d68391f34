//! Tests of pools that have one member for each line of a list of proxies: which member belongs to
//! which line, and what happens when lines change.
//!
//! The cluster is played in memory, and a *pass* is one reconciliation of the pool. Most lines are
//! written as `http://USER:PASSWORD@h:PORT`, where `h` is the host.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::endpoint::Scheme;
use crawl_api::names;
use crawl_api::pool::{ExternalMembers, ListSecretRef, ListSource, ProxyPool, ProxyPoolSpec};
use crawl_api::proxy::{Proxy, ProxyStatus, generated_secret_name};
use jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector;
use kube::runtime::watcher::Event;
use proptest::prelude::*;
use proxy_list::ListedEndpoint;
use serde_json::json;

use super::kept_members::Download;
use super::member_secrets::StoredCredentials;
use super::secrets::{ListData, Unreadable};
use crate::brakes::exhaustion::ExhaustedPlacements;
use crate::pool::expectations::Expectations;
use crate::pool::plan::{Action, MIN_BATCH, plan};
use crate::pool::read::read;
use crate::pool::state::PoolState;
use crate::pool::{act, status};

mod downloads;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn pool() -> ProxyPool {
    let template = json!({"spec": {"mode": "External"}});
    let secret_ref = ListSecretRef {
        name: "vendor".into(),
        key: "proxies".into(),
    };
    let mut pool = ProxyPool::new(
        "eu",
        ProxyPoolSpec {
            external: Some(ExternalMembers {
                list_from: ListSource { secret_ref },
            }),
            ..ProxyPoolSpec::of(serde_json::from_value(template).unwrap())
        },
    );
    pool.metadata.namespace = Some("fleet".into());
    pool.metadata.uid = Some("pool-uid".into());
    pool
}

/// The API server and the lease API, as far as a pool with a list sees them.
#[derive(Default)]
struct Cluster {
    proxies: BTreeMap<String, Proxy>,
    secrets: HashMap<String, StoredCredentials>,
    /// How many members the pool has ever created.
    created: usize,
    /// Members with leases, by name. They are not drained.
    leased: Vec<String>,
    /// The last download, if the list comes from a URL.
    download: Option<Download>,
    /// The lines whose probes succeed.
    working: Vec<String>,
}

impl Cluster {
    /// The state of the pool if its list has this text, or cannot be read.
    fn state(&self, list: Result<&str, Unreadable>) -> PoolState {
        let (cache, mut writer) = reflector::store();
        for proxy in self.proxies.values() {
            writer.apply_watcher_event(&Event::Apply(proxy.clone()));
        }
        let mut data = read(
            &pool(),
            &cache,
            &Expectations::default(),
            &ExhaustedPlacements::default(),
            NOW,
            Duration::ZERO,
        );
        data.list = Some(list.map(|text| ListData {
            stored: Arc::new(self.secrets.clone()),
            download: self.download.clone(),
            ..ListData::parse(text.as_bytes(), Scheme::Http)
        }));
        PoolState::new(&pool(), &data, NOW)
    }

    /// Gives the pool this list, and runs passes until there is nothing to do.
    fn run(&mut self, text: &str) -> PoolState {
        for _ in 0..100 {
            let state = self.state(Ok(text));
            if let Some(download) = &mut self.download {
                download.history = state.list.clone().unwrap().history.unwrap();
            }
            let action = plan(&state);
            if action == Action::Nothing {
                return state;
            }
            self.apply(action);
            self.drain();
            self.probe();
        }
        panic!("the passes never end");
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::CreateListed(lines) => {
                for (name, line) in lines {
                    self.created += 1;
                    let mut proxy = act::build_listed_member(&pool(), &name, &line);
                    proxy.metadata.uid = Some(format!("uid-{}", self.created));
                    self.write_secret(&name, &proxy.uid().unwrap(), &line);
                    let taken = self.proxies.insert(name, proxy);
                    assert!(taken.is_none(), "the name is taken");
                }
            },
            Action::WriteSecrets(members) => {
                for (member, line) in members {
                    self.write_secret(&member.name, &member.uid, &line);
                }
            },
            Action::TryPasswords(mut members) => {
                members.retain(|(_, line)| {
                    let url = line.credentials.as_ref().unwrap().url(&line.endpoint);
                    self.working.contains(&url)
                });
                self.download.as_mut().unwrap().passwords_failed = members.is_empty();
                self.apply(Action::WriteSecrets(members));
            },
            Action::Unlist(members) => {
                for member in members {
                    let proxy = self.proxies.get_mut(&member.name).unwrap();
                    proxy.spec.drain = true;
                    let key = names::ANNOTATION_UNLISTED.to_owned();
                    proxy.annotations_mut().insert(key, "true".into());
                }
            },
            Action::Relist(members) => {
                for member in members {
                    let proxy = self.proxies.get_mut(&member.name).unwrap();
                    proxy.spec.drain = false;
                    proxy.status = None;
                    proxy.annotations_mut().remove(names::ANNOTATION_UNLISTED);
                }
            },
            Action::Delete(_, members) => {
                for member in members {
                    assert!(!self.leased.contains(&member.name), "a lease was cut");
                    self.proxies.remove(&member.name).unwrap();
                    self.secrets.remove(&generated_secret_name(&member.name));
                }
            },
            Action::Nothing
            | Action::Create(..)
            | Action::MarkSurplus(_)
            | Action::Reuse(_)
            | Action::SetDeadlines(_)
            | Action::Patch(_)
            | Action::Adopt(_)
            | Action::WithdrawCauses(_)
            | Action::CountLeases
            | Action::AwaitLeases => panic!("an action for other pools"),
        }
    }

    fn write_secret(&mut self, member: &str, owner: &str, line: &ListedEndpoint) {
        if let Some(credentials) = line.credentials.clone() {
            let stored = StoredCredentials {
                credentials,
                owner: Some(owner.to_owned()),
                issued_for: Some(line.endpoint.to_string()),
                version: None,
            };
            self.secrets.insert(generated_secret_name(member), stored);
        }
    }

    /// Ends the drain of each draining member that has no leases.
    fn drain(&mut self) {
        for (name, proxy) in &mut self.proxies {
            if proxy.spec.drain && !self.leased.contains(name) {
                let drained = ConditionUpdate::new(c::DRAINED, true, c::REASON_NO_LEASES, "");
                let mut status = ProxyStatus::default();
                c::set(&mut status.conditions, drained, None, NOW);
                proxy.status = Some(status);
            }
        }
    }

    /// Makes a member Ready if its line works and it is not drained, and not Ready otherwise.
    fn probe(&mut self) {
        for (line, name) in self.members() {
            let proxy = self.proxies.get_mut(&name).unwrap();
            let is_ready = self.working.contains(&line) && !proxy.spec.drain;
            let ready = ConditionUpdate::new(c::READY, is_ready, c::REASON_READY, "");
            c::set(
                &mut proxy.status.get_or_insert_default().conditions,
                ready,
                None,
                NOW,
            );
        }
    }

    /// The names of the members by their lines.
    fn members(&self) -> BTreeMap<String, String> {
        let line = |(name, proxy): (&String, &Proxy)| {
            let endpoint = proxy.spec.endpoint.as_ref().unwrap().to_string();
            let login = match self.secrets.get(&generated_secret_name(name)) {
                Some(StoredCredentials { credentials, .. }) => {
                    format!("{}:{}@", credentials.username, credentials.password)
                },
                None => String::new(),
            };
            let line = endpoint.replacen("://", &format!("://{login}"), 1);
            (line, name.clone())
        };
        self.proxies.iter().map(line).collect()
    }
}

/// What the condition `ListValid` says.
#[derive(Debug, PartialEq)]
struct ListValid {
    reason: String,
    message: String,
}

fn list_valid(state: &PoolState) -> ListValid {
    let status = status::compute_status(&pool(), state, None, NOW);
    let condition = c::find(&status.conditions, c::LIST_VALID).unwrap();
    ListValid {
        reason: condition.reason.clone(),
        message: condition.message.clone(),
    }
}

#[test]
fn a_member_with_the_name_of_a_line_and_another_endpoint_gets_no_credentials() {
    let line = "http://user:secret@vendor.example:8080";
    let mut cluster = Cluster::default();
    cluster.run(line);
    cluster.secrets.clear();
    assert!(matches!(
        plan(&cluster.state(Ok(line))),
        Action::WriteSecrets(_)
    ));
    for proxy in cluster.proxies.values_mut() {
        proxy.spec.endpoint.as_mut().unwrap().host = "other.example".into();
    }
    assert!(matches!(plan(&cluster.state(Ok(line))), Action::Unlist(_)));
}

#[test]
fn each_line_has_a_member_that_stays_when_other_lines_or_its_password_change() {
    let mut cluster = Cluster::default();
    let state = cluster.run("http://a:1@h:1\nhttp://b:1@h:1\nhttp://h:2\n");
    assert_eq!(state.replicas, 3);
    assert_eq!(state.members.len(), 3);
    assert_eq!(list_valid(&state).reason, "ListRead");
    let before = cluster.members();
    assert_eq!(before.len(), 3);

    cluster.run("# another order\nhttp://h:2\nhttp://c:1@h:1\nhttp://b:2@h:1\nhttp://a:1@h:1");
    let after = cluster.members();
    assert_eq!(after["http://a:1@h:1"], before["http://a:1@h:1"]);
    assert_eq!(after["http://b:2@h:1"], before["http://b:1@h:1"]);
    assert_eq!(after["http://h:2"], before["http://h:2"]);
    assert_eq!(after.len(), 4);
    assert_eq!(cluster.created, 4);
}

#[test]
fn members_keep_their_names_in_any_notation() {
    let mut cluster = Cluster::default();
    cluster.run("http://me:a@203.0.113.7:80\nhttp://me:b@203.0.113.7:80");
    let before = cluster.members();
    // Clusters have members with these names, so the way to compute them cannot change.
    assert_eq!(
        before.values().collect::<Vec<_>>(),
        ["eu-kpktg", "eu-s7lzq"]
    );
    for list in [
        "203.0.113.7:80:me:b\nme:a@203.0.113.7:80",
        "ip,port,user,pass\n203.0.113.7,80,me,a\n203.0.113.7,80,me,b",
    ] {
        let state = cluster.run(list);
        assert_eq!(list_valid(&state).reason, "ListRead");
        assert_eq!(cluster.members(), before);
        assert_eq!(cluster.created, 2);
    }
}

/// Some vendors put the session into the password.
#[test]
fn lines_that_differ_only_in_the_password_are_members_of_their_own() {
    let mut cluster = Cluster::default();
    cluster.run("http://a:s1@h:1\nhttp://a:s2@h:1\nhttp://a:s3@h:1");
    let before = cluster.members();
    assert_eq!(before.len(), 3);
    cluster.run("http://a:s1@h:1\nhttp://a:s3@h:1");
    let after = cluster.members();
    assert_eq!(after["http://a:s1@h:1"], before["http://a:s1@h:1"]);
    assert_eq!(after["http://a:s3@h:1"], before["http://a:s3@h:1"]);
    assert_eq!(after.len(), 2);
    // Another password is another exit.
    cluster.run("http://a:s1@h:1\nhttp://a:s4@h:1");
    assert_eq!(cluster.members().len(), 2);
    assert_eq!(cluster.created, 4);
}

#[test]
fn the_member_of_a_removed_line_drains_and_is_kept_when_the_line_comes_back() {
    let mut cluster = Cluster::default();
    cluster.run("http://a:1@h:1\nhttp://b:1@h:1");
    let before = cluster.members();
    let leased = before["http://a:1@h:1"].clone();
    cluster.leased.push(leased.clone());

    let state = cluster.run("http://b:1@h:1");
    assert!(cluster.proxies[&leased].spec.drain);
    assert_eq!(state.replicas, 1);
    assert_eq!(state.members.len(), 1);
    assert_eq!(state.terminating, 1);

    cluster.run("http://a:1@h:1\nhttp://b:1@h:1");
    assert!(!cluster.proxies[&leased].spec.drain);
    assert_eq!(cluster.members(), before);
    assert_eq!(cluster.created, 2);

    cluster.leased.clear();
    cluster.run("http://b:1@h:1");
    assert!(!cluster.proxies.contains_key(&leased));
    cluster.run("http://a:1@h:1\nhttp://b:1@h:1");
    assert_eq!(
        cluster.members(),
        before,
        "a new member, with the same name"
    );
}

#[test]
fn a_paused_member_whose_line_is_removed_drains_and_stays_until_it_is_unpaused() {
    let mut cluster = Cluster::default();
    cluster.run("http://a:1@h:1\nhttp://b:1@h:1");
    let paused = cluster.members()["http://a:1@h:1"].clone();
    cluster.proxies.get_mut(&paused).unwrap().spec.paused = true;

    let state = cluster.run("http://b:1@h:1");
    assert!(cluster.proxies[&paused].spec.drain);
    let status = status::compute_status(&pool(), &state, None, NOW);
    let withheld = c::find(&status.conditions, c::WITHHELD).unwrap();
    assert!(withheld.message.contains(&paused), "{withheld:?}");

    cluster.proxies.get_mut(&paused).unwrap().spec.paused = false;
    cluster.run("http://b:1@h:1");
    assert!(!cluster.proxies.contains_key(&paused));
}

#[test]
fn nothing_is_removed_while_the_list_is_empty_or_unreadable() {
    let mut cluster = Cluster::default();
    cluster.run("http://a:1@h:1\nhttp://b:1@h:1");
    let unreadable = Unreadable {
        reason: c::REASON_SECRET_UNREADABLE,
        message: "503".into(),
    };
    for (list, expected) in [
        (Ok(""), "ListEmpty"),
        (Ok("# none\n203.0.113.7"), "ListEmpty"),
        (Err(unreadable), "SecretUnreadable"),
    ] {
        let state = cluster.state(list);
        assert_eq!(plan(&state), Action::Nothing);
        assert_eq!(state.replicas, 2);
        assert_eq!(state.members.len(), 2);
        assert_eq!(list_valid(&state).reason, expected);
    }
}

#[test]
fn the_member_of_a_refused_line_stays_with_its_password() {
    let mut cluster = Cluster::default();
    let other = "203.0.113.8:80:me:hunter2";
    cluster.run(&format!("203.0.113.7:80:me:hunter2\n{other}"));
    let before = cluster.members();
    for (line, remedy) in [
        ("203.0.113.7:80:me:hunter2,US", "scheme://user:password@"),
        ("203.0.113.7:80:me:hunter3;;", "scheme://user:password@"),
        ("203.0.113.7,80,me,hunter2,US", "scheme://user:password@"),
        ("203.0.113.7:80:m\u{fffd}:hunter2", "save the file as UTF-8"),
    ] {
        for (list, expected) in [
            (format!("{line}\n{other}"), "InvalidLines"),
            (format!("{line}\n{other},"), "ListEmpty"),
        ] {
            let state = cluster.run(&list);
            assert_eq!(cluster.members(), before, "{list}");
            assert_eq!((state.replicas, state.members.len()), (2, 2), "{list}");
            let ListValid { reason, message } = list_valid(&state);
            assert_eq!(reason, expected);
            assert!(message.contains("line 1: "), "{message}");
            assert!(message.contains(remedy), "{message}");
            assert!(!message.contains("hunter"), "{message}");
        }
    }
    cluster.run(&format!("http://me:hunter3;;@203.0.113.7:80\n{other}"));
    assert!(
        cluster
            .members()
            .contains_key("http://me:hunter3;;@203.0.113.7:80")
    );
    assert_eq!(cluster.created, 2);
}

/// Each row has the logins of a gateway's lines, those of its next list, and those of its members then.
#[test]
fn a_refused_line_of_a_gateway_does_not_hold_up_its_other_logins() {
    let list = |logins: &str| {
        let lines = logins
            .split(' ')
            .map(|login| format!("gate.example:80:{login}\n"));
        lines.collect::<String>()
    };
    for (first, next, expected) in [
        ("a:x b:x c:x", "a:y b:x,US", "a:y b:x"),
        // The session is in the password.
        ("a:x a:y a:z", "a:x a:y,US a:z;;", "a:x a:y a:z"),
        ("a:x", "a:y a:x,US", "a:x a:y"),
        // The line may be that of b or of c.
        ("a:x b:x c:x", "a:y \u{fffd}:x", "a:y b:x c:x"),
        ("a:x b:x b;1:x", "a:x b:x, b;1:x,", "a:x b:x b;1:x"),
    ] {
        let mut cluster = Cluster::default();
        cluster.run(&list(first));
        cluster.run(&list(next));
        let members: Vec<_> = cluster.members().into_keys().collect();
        let logins = members.join(" ").replace("http://", "");
        assert_eq!(logins.replace("@gate.example:80", ""), expected, "{next}");
    }
}

/// Such a Secret may be stored, and have members.
#[test]
fn a_list_in_utf_16_without_a_byte_order_mark_keeps_its_members() {
    let list = "http://a:1@h:1\nhttp://b:1@h:1";
    let mut cluster = Cluster::default();
    cluster.run(list);
    let state = cluster.run(&list.chars().flat_map(|c| [c, '\0']).collect::<String>());
    assert_eq!(cluster.members().len(), 2);
    assert!(list_valid(&state).message.ends_with("save it as UTF-8"));
}

#[test]
fn a_list_that_is_used_above_the_tested_size_says_so() {
    let lines = (1..=10_001).map(|port| format!("203.0.113.7:{port}:me:secret"));
    let state = Cluster::default().state(Ok(&lines.collect::<Vec<_>>().join("\n")));
    assert_eq!(plan(&state).size(), MIN_BATCH);
    let status = status::compute_status(&pool(), &state, None, NOW);
    let condition = c::find(&status.conditions, c::SIZE_SUPPORTED).unwrap();
    assert!(
        condition
            .message
            .starts_with("spec.external.listFrom asks for 10001")
    );
}

#[test]
fn a_condition_names_the_lines_that_are_not_used() {
    let mut cluster = Cluster::default();
    let state = cluster.run("http://a:1@h:1\n\nhttp://a:1@h:1\nhttp://a:hunter2@h\n");
    let message = "2 of 3 lines are not used: line 3: it repeats line 1; line 4: it is not \
                   scheme://user:password@host:port or host:port:user:password";
    assert_eq!(list_valid(&state).reason, "InvalidLines");
    assert_eq!(list_valid(&state).message, message);
    let many = format!("http://h:1\n{}", "x\n".repeat(12));
    let message = list_valid(&cluster.run(&many)).message;
    assert!(message.ends_with("; and 2 more"), "{message}");
}

#[test]
fn ignored_columns_are_named_if_the_list_has_no_login() {
    let german = "Host,Port,Benutzername,Passwort\n203.0.113.7,3128,me,hunter2";
    for (list, columns) in [
        (german, r#""Benutzername", "Passwort""#),
        (
            "IP,Port,Auth user,Auth pass\n203.0.113.7,3128,me,hunter2",
            r#""Auth user", "Auth pass""#,
        ),
        (
            r#"{"data": [{"ip": "203.0.113.7", "port": 3128, "account": {"pw": "hunter2"}}]}"#,
            r#""account""#,
        ),
    ] {
        let ListValid { reason, message } = list_valid(&Cluster::default().run(list));
        assert_eq!(reason, "LoginNotFound", "{list}");
        assert!(
            message.contains(&format!("ignored: {columns}.")),
            "{message}"
        );
        assert!(!message.contains("hunter2"), "{message}");
    }
    for list in [
        "host,port\n203.0.113.7,3128",
        "host,port,user,pass,country\n203.0.113.7,3128,,,DE",
        "url,country\nhttp://me:hunter2@203.0.113.7:3128,DE",
    ] {
        assert_eq!(
            list_valid(&Cluster::default().run(list)).message,
            "the list has 1 endpoint"
        );
    }
    // Some vendors allow their customers by address.
    let mut cluster = Cluster {
        working: vec!["http://203.0.113.7:3128".into()],
        ..Cluster::default()
    };
    let ListValid { reason, message } = list_valid(&cluster.run(german));
    assert_eq!(reason, "ListRead");
    assert!(message.contains("Benutzername"), "{message}");
}

#[test]
fn members_with_a_login_stay_while_the_columns_of_the_login_are_unknown() {
    let mut cluster = Cluster::default();
    cluster.run("203.0.113.7:3128:me:hunter2");
    let before = cluster.members();
    let state = cluster.run("Host;Port;Benutzer;Passwort\n203.0.113.7;3128;me;hunter2");
    assert_eq!(cluster.members(), before);
    assert_eq!(list_valid(&state).reason, "LoginNotFound");
    cluster.run("Host;Port\n203.0.113.7;3128");
    assert_ne!(cluster.members(), before);
}

#[test]
fn a_deleted_secret_of_a_member_is_written_again() {
    let mut cluster = Cluster::default();
    let list = "http://a:1@h:1\nhttp://b:1@h:1";
    cluster.run(list);
    let before = cluster.members();
    cluster.secrets.clear();
    cluster.run(list);
    assert_eq!(cluster.members(), before);
    assert_eq!(cluster.created, 2);
}

#[test]
fn a_member_that_somebody_gave_another_secret_does_not_stop_the_pool() {
    let mut cluster = Cluster::default();
    cluster.run("http://a:1@h:1");
    let member = cluster.proxies.values_mut().next().unwrap();
    let auth = member.spec.auth.as_mut().unwrap();
    auth.secret_ref.as_mut().unwrap().name = "mine".into();
    let state = cluster.run("http://a:2@h:1\nhttp://b:1@h:1");
    assert_eq!(state.members.len(), 2);
    assert_eq!(cluster.created, 2);
}

#[test]
fn a_created_member_that_the_cache_does_not_show_is_not_created_again() {
    let expectations = Expectations::default();
    let cluster = Cluster::default();
    let state = cluster.state(Ok("http://a:1@h:1\nhttp://a:2@h:1"));
    let missing = state.list.unwrap().missing;
    assert_eq!(missing.len(), 2);
    let (first_name, _) = &missing[0];
    expectations.expect_create(&pool(), first_name, Duration::ZERO);
    let expected = expectations.unmet(&pool(), &[], Duration::ZERO);
    let list = ListData {
        endpoints: missing.iter().map(|(_, line)| line.clone()).collect(),
        ..ListData::default()
    };
    let none: Vec<(Arc<Proxy>, _)> = Vec::new();
    let (state, _) =
        super::members::ListState::new(&pool(), &Ok(list), none, &[].into(), &expected);
    assert_eq!(state.missing, missing[1..]);
}

proptest! {
    /// Whatever the lists: in the end there is one member for each line, and a line that stays keeps its
    /// member.
    #[test]
    #[ignore = "group: slow"]
    fn members_follow_any_sequence_of_lists(
        lists in prop::collection::vec(
            prop::collection::btree_set((0..3_u8, 0..3_u8, 1..3_u8), 1..12), 1..6)
    ) {
        let mut cluster = Cluster::default();
        let mut before = BTreeMap::new();
        for list in lists {
            let lines: Vec<_> = list.iter().map(|(user, password, port)| {
                format!("http://u{user}:p{password}@h:{port}")
            }).collect();
            cluster.run(&lines.join("\n"));
            let after = cluster.members();
            let mut sorted_lines = lines.clone();
            sorted_lines.sort();
            prop_assert_eq!(after.keys().cloned().collect::<Vec<_>>(), sorted_lines);
            for (line, name) in &before {
                if let Some(now) = after.get(line) {
                    prop_assert_eq!(now, name);
                }
            }
            before = after;
        }
    }
}
