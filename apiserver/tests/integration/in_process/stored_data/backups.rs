//! Tests the commands `backup`, `check-backup` and `restore` of lease-apiserver with the stores
//! that earlier releases wrote. A [`Fixture`] is a copy of such a store. Its name has the commit
//! that wrote it, and says whether its server was closed or killed.

use std::path::PathBuf;
use std::sync::Arc;

use aggregated_api::store::etcd::{self, EtcdStore};
use aggregated_api::store::redb::{Options, RedbStore};
use aggregated_api::store::snapshot::Snapshot;
use aggregated_api::store::{Op, Store};

use super::{DATABASE, Fixture, JOURNAL, STORES, paths_in};
use crate::control_plane::TestCluster;
use crate::control_plane::backups::{fails, store_flag, succeeds};

impl Fixture {
    /// The flag `--store` for this copy.
    fn flag(&self) -> String {
        store_flag(&self.folder.path().join(DATABASE))
    }

    fn backup(&self) -> Vec<u8> {
        succeeds(&["backup", &self.flag()], b"").stdout
    }

    /// Restores the backup that the old server made into a new store.
    pub(super) fn restore_released_backup(&self) -> RedbStore {
        let backup = std::fs::read(self.folder.path().join("leases.backup")).unwrap();
        succeeds(&["check-backup"], &backup);
        let file = self.folder.path().join("restored");
        succeeds(&["restore", &store_flag(&file)], &backup);
        RedbStore::open(file, Options::default()).unwrap()
    }

    /// The content and the path of each file.
    fn files(&self) -> Vec<(Vec<u8>, PathBuf)> {
        let paths = paths_in(self.folder.path());
        let mut files: Vec<_> = paths
            .map(|path| (std::fs::read(&path).unwrap(), path))
            .collect();
        files.sort();
        files
    }
}

async fn connect(cluster: &TestCluster, prefix: &str) -> EtcdStore {
    let options = etcd::Options::new(cluster.control_plane.etcd_url(), prefix);
    EtcdStore::connect(options).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn the_stores_of_earlier_releases_are_restored_whole_into_a_file_and_into_etcd() {
    let cluster = TestCluster::shared().await;
    let servers = format!("--etcd-servers={}", cluster.control_plane.etcd_url());
    for (number, path) in paths_in(STORES).flat_map(paths_in).enumerate() {
        println!("{}", path.display());
        let fixture = Fixture::unpack(&path);
        let backup = fixture.backup();
        let original = Snapshot::of(&fixture.open().unwrap()).await.unwrap();

        let file = fixture.folder.path().join("restored");
        succeeds(&["restore", &store_flag(&file)], &backup);
        let embedded: Arc<dyn Store> = Arc::new(RedbStore::open(file, Options::default()).unwrap());
        let prefix = format!("/fixture-{number}");
        let flag = format!("--etcd-prefix={prefix}");
        succeeds(&["restore", "--store=etcd", &servers, &flag], &backup);
        let etcd = connect(&cluster, &prefix)
            .await
            .with_offset()
            .await
            .unwrap();
        for store in [embedded, etcd] {
            let restored = Snapshot::of(&*store).await.unwrap();
            assert_eq!(restored.values, original.values);
            assert!(restored.revision > original.revision);
            fixture.assert_whole_on(store).await;
        }
    }
}

#[tokio::test]
async fn the_backups_that_earlier_releases_made_are_restored_whole() {
    let stores: Vec<_> = paths_in(STORES)
        .flat_map(paths_in)
        .filter(|path| path.join("leases.backup.gz").exists())
        .collect();
    assert!(stores.len() >= 14);
    for path in stores {
        let fixture = Fixture::unpack(&path);
        let store = fixture.restore_released_backup();
        fixture.assert_whole_on(Arc::new(store)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_is_not_used_after_an_interrupted_restore_until_that_is_repeated() {
    let cluster = TestCluster::shared().await;
    let store = connect(&cluster, "/interrupted").await;
    // The second value is too large for a transaction of etcd, so this restore fails halfway.
    let values = vec![
        ("/a".into(), "1".into()),
        ("/b".into(), vec![0; 2 * 1024 * 1024].into()),
    ];
    let snapshot = Snapshot {
        revision: 1,
        values,
    };
    let now = jiff::Timestamp::UNIX_EPOCH;
    store.restore(&snapshot, now).await.unwrap_err();
    let error = store.clone().with_offset().await.err().unwrap().to_string();
    assert!(error.contains("run it again"), "{error}");

    let servers = format!("--etcd-servers={}", cluster.control_plane.etcd_url());
    let restore = [
        "restore",
        "--store=etcd",
        &servers,
        "--etcd-prefix=/interrupted",
    ];
    let backup = Fixture::unpack("dc3ed24/closed").backup();
    succeeds(&restore, &backup);
    assert_eq!(store.get("/a").await.unwrap(), None);
    // Once the restore is complete, another one must not overwrite it.
    fails(&restore, &backup, "etcdctl del --prefix /interrupted/");
}

#[tokio::test]
async fn a_refused_restore_changes_nothing_and_names_the_remedy() {
    let fixture = Fixture::unpack("dc3ed24/killed");
    let backup = Fixture::unpack("dc3ed24/closed").backup();
    let before = fixture.files();
    let database = std::fs::read(fixture.folder.path().join(DATABASE)).unwrap();
    let mut damaged = backup.clone();
    damaged[backup.len() / 2] ^= 1;
    let replace = ["restore", "--replace", &fixture.flag()];
    // Each row has an input that is no valid backup, and words that the error must contain.
    for (file, remedy) in [
        (&damaged[..], "is damaged: copy it again"),
        (&backup[..backup.len() - 1], "is cut off"),
        (&database, "a database, not a backup"),
        // These are the first bytes of a gzip file.
        (b"\x1f\x8b\x08", "gunzip"),
        (b"leases", "not a backup"),
        (b"", "kubectl exec needs -i"),
    ] {
        fails(&replace, file, remedy);
        fails(&["check-backup"], file, remedy);
    }
    // This store says that a later version has written it.
    let newer = Fixture::unpack("dc3ed24/closed");
    let put = Op::Put("/internal/format".into(), "99".into());
    newer
        .open()
        .unwrap()
        .txn(Vec::new(), vec![put])
        .await
        .unwrap();
    fails(&replace, &newer.backup(), "run the version that wrote it");
    // These commands name the wrong store or file.
    fails(&["restore", &fixture.flag()], &backup, "add --replace");
    fails(&["restore", "--store=memory"], &backup, "or etcd");
    let missing = store_flag(&fixture.folder.path().join("missing"));
    fails(&["backup", &missing], b"", "No such file");
    let onto = format!("--file={}", fixture.folder.path().join(DATABASE).display());
    fails(&["backup", &newer.flag(), &onto], b"", "name a new file");
    let nowhere = store_flag(&fixture.folder.path().join("missing/leases.redb"));
    fails(&["restore", &nowhere], &backup, "folder does not exist");
    assert!(fixture.files() == before);

    // A restore does not overwrite a backup that is mistaken for a store, or a store that is open.
    let kept = newer.folder.path().join("backup");
    std::fs::write(&kept, &backup).unwrap();
    let onto_backup = ["restore", "--replace", &store_flag(&kept)];
    fails(&onto_backup, &backup, "this is a backup");
    assert!(std::fs::read(kept).unwrap() == backup);

    let open = fixture.open().unwrap();
    fails(&replace, &backup, "is in use: stop the server");
    drop(open);
}

#[tokio::test]
async fn a_damaged_store_is_replaced_from_a_file() {
    let fixture = Fixture::unpack("dc3ed24/killed");
    let file = format!("--file={}", fixture.folder.path().join("backup").display());
    succeeds(&["backup", &fixture.flag(), &file], b"");
    let checked = String::from_utf8(succeeds(&["check-backup", &file], b"").stderr).unwrap();
    assert!(
        checked.contains("21 leases, 4 sessions and 4 cooldowns"),
        "{checked}"
    );
    for name in [DATABASE, JOURNAL] {
        std::fs::write(fixture.folder.path().join(name), [7; 5000]).unwrap();
    }
    fails(&["backup", &fixture.flag()], b"", "damaged");
    succeeds(&["restore", "--replace", &fixture.flag(), &file], b"");
    fixture.assert_whole().await;
}

#[test]
fn a_backup_without_a_server_changes_no_file_and_hides_no_warning() {
    for path in paths_in(STORES).flat_map(paths_in) {
        let fixture = Fixture::unpack(&path);
        let before = fixture.files();
        fixture.backup();
        assert!(fixture.files() == before, "{}", path.display());
    }
    let fixture = Fixture::unpack("dc3ed24/killed");
    std::fs::remove_file(fixture.folder.path().join(JOURNAL)).unwrap();
    for _ in 0..2 {
        let log = String::from_utf8(succeeds(&["backup", &fixture.flag()], b"").stderr).unwrap();
        assert!(log.contains("may be lost"), "{log}");
    }
}
