//! Warns if providers of different clouds name the same credentials file. That is a mistake,
//! because one cloud is then sent the credentials of the other.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A provider, and the credentials file that it names.
pub(super) struct FileUser<'a> {
    pub(super) provider: &'a str,
    pub(super) cloud: &'a str,
    pub(super) path: &'a Path,
}

/// Returns a warning for `provider` if a provider of another cloud names the same credentials file.
pub(super) fn find_warning(provider: &str, users: &[FileUser<'_>]) -> Option<String> {
    let own = users.iter().find(|user| user.provider == provider)?;
    let sharing: Vec<_> = users
        .iter()
        .filter(|user| is_same_file(user.path, own.path))
        .collect();
    if sharing.iter().all(|user| user.cloud == own.cloud) {
        return None;
    }
    // All these providers get the same text, so that `kubectl px doctor` shows it once.
    let path = sharing.first()?.path.display();
    let names: Vec<_> = sharing.iter().map(|user| user.provider).collect();
    Some(format!(
        "the providers {} read the same file {path}, so one cloud gets the credentials of another. Give each cloud a file of its own, \
         as docs/fleet/two-clouds.md shows, and then renew these credentials",
        names.join(" and ")
    ))
}

/// Whether two paths name one file. It asks the file system, because links and relative paths give
/// a file many names.
fn is_same_file(one: &Path, other: &Path) -> bool {
    match (one.metadata(), other.metadata()) {
        (Ok(one), Ok(other)) => one.dev() == other.dev() && one.ino() == other.ino(),
        (Err(_), _) | (_, Err(_)) => one == other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_different_clouds_that_name_one_file_in_any_spelling_get_a_warning() {
        let folder = tempfile::tempdir().unwrap();
        let token = folder.path().join("token");
        std::fs::write(&token, "secret").unwrap();
        std::fs::write(folder.path().join("copy"), "secret").unwrap();
        std::fs::create_dir(folder.path().join("inner")).unwrap();
        std::os::unix::fs::symlink("token", folder.path().join("link")).unwrap();
        // The first provider is of Hetzner and names `token`. Each row has the cloud and the file
        // of the second one, and whether both get a warning.
        for (cloud, name, is_shared) in [
            ("digitalocean", "token", true),
            ("digitalocean", ".//token", true),
            ("ec2", "inner/../token", true),
            ("gcp", "link", true),
            ("digitalocean", "copy", false),
            ("hetzner", "token", false),
        ] {
            let path = folder.path().join(name);
            let users = [
                FileUser {
                    provider: "first",
                    cloud: "hetzner",
                    path: &token,
                },
                FileUser {
                    provider: "second",
                    cloud,
                    path: &path,
                },
            ];
            for user in &users {
                let warning = find_warning(user.provider, &users);
                assert_eq!(warning.is_some(), is_shared, "{cloud} {name}");
                let start = format!(
                    "the providers first and second read the same file {}",
                    token.display()
                );
                assert!(warning.is_none_or(|text| text.starts_with(&start)));
            }
        }
    }
}
