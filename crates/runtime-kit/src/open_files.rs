//! Raises the limit of open files, because a process may start with too low a limit to serve many connections.

use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};

/// The limit that macOS accepts even if it refuses higher ones. Its headers call it `OPEN_MAX`.
const MACOS_OPEN_MAX: rlim_t = 10_240;

/// Raises the soft limit of open files of this process to its hard limit, and never lowers it. macOS refuses its own hard
/// limit, so the next choices are the number of `needed` files, if the caller knows it, and then 10,240.
///
/// Returns the soft limit that now applies, or `None` if it cannot be read. A failure is only logged.
pub fn raise_limit(needed: Option<usize>) -> Option<usize> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)
        .inspect_err(|error| tracing::info!(%error, "the limit of open files cannot be read"))
        .ok()?;
    let needed = needed.and_then(|files| rlim_t::try_from(files).ok());
    let limit = set_first_accepted(soft, hard, needed, |limit| {
        setrlimit(Resource::RLIMIT_NOFILE, limit, hard)
    });
    Some(usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Calls `set_limit` with `hard`, `needed` and `MACOS_OPEN_MAX` in turn, and returns the first limit that it accepts, or
/// else `soft`. Limits that are not above `soft`, or are above `hard`, are skipped.
fn set_first_accepted(
    soft: rlim_t,
    hard: rlim_t,
    needed: Option<rlim_t>,
    set_limit: impl Fn(rlim_t) -> nix::Result<()>,
) -> rlim_t {
    let choices = [Some(hard), needed, Some(MACOS_OPEN_MAX)]
        .into_iter()
        .flatten()
        .filter(|limit| soft < *limit && *limit <= hard);
    let mut last_error = None;
    for limit in choices {
        match set_limit(limit) {
            Ok(()) => return limit,
            Err(error) => last_error = Some(error),
        }
    }
    if let Some(error) = last_error {
        tracing::info!(%error, "the limit of open files cannot be raised");
    }
    soft
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    const HARD: rlim_t = 1_000_000;

    /// Plays a kernel that refuses each limit above `highest`.
    fn accept_up_to(highest: rlim_t) -> impl Fn(rlim_t) -> nix::Result<()> {
        move |limit| {
            if limit <= highest {
                Ok(())
            } else {
                Err(Errno::EINVAL)
            }
        }
    }

    #[test]
    fn the_hard_limit_is_the_first_choice() {
        let limit = set_first_accepted(1024, HARD, Some(2000), accept_up_to(HARD));
        assert_eq!(limit, HARD);
    }

    #[test]
    fn a_refused_hard_limit_gives_way_to_the_need_and_then_to_the_limit_of_macos() {
        let raise = |needed| set_first_accepted(256, HARD, needed, accept_up_to(24_576));
        assert_eq!(raise(Some(20_000)), 20_000);
        assert_eq!(raise(Some(30_000)), 10_240);
        assert_eq!(raise(None), 10_240);
    }

    #[test]
    fn the_limit_is_never_lowered() {
        let limit = set_first_accepted(20_000, HARD, Some(2000), accept_up_to(24_576));
        assert_eq!(limit, 20_000);
    }
}
