//! Tests `proxy-operator replay`, which runs an AutoScaler against a recorded load and compares it with a HorizontalPodAutoscaler
//! (HPA). With `--tune`, it searches better settings for both. The tests use `examples/replay/`, and the commands of
//! docs/scale/replay.md.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::docs::code_blocks;
use crate::support::repository;

/// Returns whether the program succeeded, and its output.
fn replay(args: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_proxy-operator"))
        .current_dir(repository().join("examples/replay"))
        .arg("replay")
        .args(args)
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8(text).unwrap();
    (output.status.success(), text)
}

const EXAMPLE: [&str; 6] = [
    "--autoscaler",
    "autoscaler.yaml",
    "--profile",
    "metric-profile.yaml",
    "--trace",
    "load.csv",
];

/// The position of the AutoScaler's column in the table without `--tune`, and that of the default HPA.
const AUTOSCALER: usize = 0;
const DEFAULT_HPA: usize = 1;
/// The positions of two columns in the table of `--tune`, whose columns are the default HPA, the tuned HPA, the present
/// AutoScaler and the tuned one.
const TUNED_HPA: usize = 1;
const TUNED_AUTOSCALER: usize = 3;

const MINUTES_PER_DAY: u32 = 24 * 60;

/// Tunes the example's AutoScaler, with these flags for the load.
fn tune(flags: &[&str]) -> (bool, String) {
    replay(&[flags, &["--autoscaler", "autoscaler.yaml", "--tune"]].concat())
}

fn read_example(name: &str) -> String {
    std::fs::read_to_string(repository().join("examples/replay").join(name)).unwrap()
}

/// The numbers in the row of a table.
fn row(text: &str, title: &str) -> Vec<f64> {
    let row = text.lines().find_map(|line| line.strip_prefix(title));
    let cells = row.unwrap_or_else(|| panic!("no row {title:?} in:\n{text}"));
    let numbers = cells.split_whitespace().map(|cell| cell.parse().unwrap());
    numbers.collect()
}

/// Checks that the page's `excerpt` is a part of the `output`. A line with only `…` stands for lines that it leaves out.
fn assert_is_excerpt(excerpt: &str, output: &str) {
    let mut rest = output;
    for part in excerpt.split("…\n") {
        let Some((_, after)) = rest.split_once(part) else {
            panic!("the page shows\n{part}\nbut the output is\n{output}");
        };
        rest = after;
    }
}

/// Runs the command of docs/scale/replay.md that has `flag`, with `more_flags` added. It must print what the page shows next.
/// Returns the copy of the example in which it ran, and its output.
fn run_documented(flag: &str, more_flags: &str) -> (TempDir, String) {
    let blocks = code_blocks("docs/scale/replay.md");
    let number = blocks
        .iter()
        .position(|(_, text)| text.contains(flag))
        .unwrap();
    let (_, script) = &blocks[number];
    let (_, excerpt) = &blocks[number + 1];
    // The page changes into this folder.
    let command = script.replace("cd examples/replay\n", "");
    let dir = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(repository().join("examples/replay")).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    let programs = Path::new(env!("CARGO_BIN_EXE_proxy-operator")).parent();
    let output = Command::new("/bin/bash")
        .args(["-c", &format!("{} {more_flags}", command.trim_end())])
        .current_dir(dir.path())
        .env("PATH", programs.unwrap())
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{command}\n{error}");
    let text = String::from_utf8(output.stdout).unwrap();
    assert_is_excerpt(excerpt, &text);
    (dir, text)
}

#[test]
fn a_replay_shows_a_table_a_plot_and_all_decisions() {
    let (dir, text) = run_documented("--plot replay.svg", "--decisions decisions.csv");
    let missing = row(&text, "Missing capacity, in replica hours");
    let [own, default_hpa, hpa_at_same_cost] = missing[..] else {
        panic!("{text}");
    };
    // The lead over a default HPA comes from the settings.
    assert!(own < default_hpa / 2.0, "{text}");
    assert!((own / hpa_at_same_cost - 1.0).abs() < 0.2, "{text}");
    assert!(text.contains("Warning: the load is coarse"), "{text}");

    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
    let plot = read("replay.svg");
    assert!(plot.contains("request-rate in requests/s"), "{plot}");
    // One decision every 15 s for a week, and the header.
    assert_eq!(read("decisions.csv").lines().count(), 7 * 24 * 240 + 1);
}

/// What a user has after following the advice of `--tune`.
struct TunedSetup<'a> {
    /// The example's AutoScaler with the tuned settings.
    manifest: String,
    /// The flags that the advice names for a replay of them.
    flags: Vec<&'a str>,
}

/// Follows the advice at the end of the output of `--tune`. Its second paragraph has fields for the
/// spec. It may go on with a higher target, and the flags for a replay with that target.
fn follow_advice(output: &str) -> TunedSetup<'_> {
    let Some((_, advice)) = output.split_once("To use the tuned settings") else {
        panic!("{output}");
    };
    let mut manifest = read_example("autoscaler.yaml");
    let fields = advice.split("\n\n").nth(1).unwrap();
    // The spec is the last part of the manifest, so indented lines are added to it.
    manifest.extend(fields.lines().flat_map(|line| ["  ", line, "\n"]));

    let mut lines = advice.lines();
    let Some(target) = lines.find(|line| line.starts_with("targetPerReplica:")) else {
        return TunedSetup {
            manifest,
            flags: Vec::new(),
        };
    };
    let (_, flags) = lines
        .find_map(|line| line.split_once("replay these settings with "))
        .unwrap();
    TunedSetup {
        manifest: manifest.replace("targetPerReplica: \"100\"", target),
        flags: flags.split(' ').collect(),
    }
}

/// Replays the settings that `--tune` printed on the same load. The figures must be those that it printed.
fn assert_round_trip(tuned: &str, load_flags: &[&str]) {
    let setup = follow_advice(tuned);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("tuned.yaml");
    std::fs::write(&path, setup.manifest).unwrap();
    let mut flags = load_flags.to_vec();
    flags.extend(setup.flags);
    flags.extend(["--autoscaler", path.to_str().unwrap()]);
    let (ok, replayed) = replay(&flags);
    assert!(ok, "{replayed}");
    for title in [
        "Cost, in replica hours",
        "Missing capacity, in replica hours",
        "Changes of the replicas",
    ] {
        let printed = row(tuned, title);
        let again = row(&replayed, title);
        assert_eq!(
            printed[TUNED_AUTOSCALER..],
            again[..=AUTOSCALER],
            "{tuned}\n{replayed}"
        );
    }
}

/// Writes a trace with the value of `load` for each minute, and returns its path.
fn write_load(dir: &TempDir, minutes: u32, load: impl Fn(u32) -> u32) -> String {
    let rows =
        (0..=minutes).map(|minute| format!("{},request-rate,{}\n", minute * 60, load(minute)));
    let path = dir.path().join("load.csv");
    let rows: String = rows.collect();
    std::fs::write(&path, format!("t,metric,value\n{rows}")).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
#[ignore = "group: slow"]
fn both_sides_are_tuned_and_the_printed_settings_replay_to_the_printed_figures() {
    let (_dir, text) = run_documented("--tune", "");
    let [default_hpa, tuned_hpa, _present, tuned] = row(&text, "Together")[..] else {
        panic!("{text}");
    };
    assert!(tuned < default_hpa, "{text}");
    assert!(tuned_hpa < default_hpa, "{text}");
    assert!(text.contains("stabilizationWindowSeconds"), "{text}");
    assert_round_trip(&text, &["--trace", "load.csv"]);
}

#[test]
fn a_raised_target_replays_to_the_printed_figures() {
    // A peak every 8 minutes. Replicas must stay for it, and a higher target pays for that.
    let dir = tempfile::tempdir().unwrap();
    let load = write_load(&dir, 480, |minute| if minute % 8 == 0 { 3000 } else { 900 });
    let flags = ["--trace", &load, "--ready-after", "2m"];
    let (ok, text) = tune(&flags);
    assert!(ok, "{text}");
    assert!(text.contains("Also raise the targets"), "{text}");
    assert!(!text.contains("coarse"), "{text}");
    assert_round_trip(&text, &flags);
}

#[test]
#[ignore = "group: slow"]
fn a_forecast_beats_the_tuned_hpa_on_daily_jobs_and_replays_to_the_printed_figures() {
    let dir = tempfile::tempdir().unwrap();
    // A job runs for an hour at 2:00, and then every five hours of each day.
    let job = |minute: u32| -> u32 {
        let hour_of_day = minute / 60 % 24;
        if hour_of_day % 5 == 2 { 1500 } else { 0 }
    };
    let load = write_load(&dir, 6 * MINUTES_PER_DAY, |minute| 450 + job(minute));
    let flags = ["--trace", &load, "--ready-after", "5m"];
    let (ok, text) = tune(&flags);
    assert!(ok, "{text}");
    assert!(text.contains("lookAheadSeconds: 330"), "{text}");
    // The row "Together" has the total missing capacity on the load that the search did not see.
    let missing = row(&text, "Together");
    assert!(
        missing[TUNED_AUTOSCALER] < missing[TUNED_HPA] / 2.0,
        "{text}"
    );
    assert_round_trip(&text, &flags);
}

#[test]
fn no_tuned_window_is_shorter_than_the_range_of_the_query() {
    let dir = tempfile::tempdir().unwrap();
    // For this load, a window of 60 s would be the best.
    let peak = |minute: u32| if minute < 30 { minute.min(20) * 100 } else { 0 };
    let load = write_load(&dir, 240, |minute| 300 + peak(minute % 60));
    let example = read_example("metric-profile.yaml");
    let profile = dir.path().join("profile.yaml");
    std::fs::write(&profile, example.replace("[1m]", "[150s]")).unwrap();
    // Both flags say that the query's range is 150 s.
    for [flag, value] in [
        ["--rate-window", "150s"],
        ["--profile", profile.to_str().unwrap()],
    ] {
        let (ok, text) = tune(&["--trace", &load, flag, value]);
        assert!(ok, "{text}");
        let autoscaler_window = row(&text, "  scaleDownStabilizationSeconds:")[0];
        assert!(autoscaler_window >= 150.0, "{text}");
        let (_, hpa_scale_down) = text.split_once("  scaleDown:").unwrap();
        let hpa_window = row(hpa_scale_down, "    stabilizationWindowSeconds:")[0];
        assert!(hpa_window >= 150.0, "{text}");
    }
}

#[test]
fn nothing_is_recommended_for_load_that_is_short_or_constant() {
    let dir = tempfile::tempdir().unwrap();
    for (minutes, succeeds, message) in [
        (1, false, "too short to tune"),
        (240, true, "Keep the present settings"),
    ] {
        let load = write_load(&dir, minutes, |_| 450);
        let (ok, text) = tune(&["--trace", &load]);
        assert_eq!(ok, succeeds, "{text}");
        assert!(text.contains(message), "{text}");
        assert!(!text.contains("To use the tuned settings"), "{text}");
    }
}

#[test]
fn late_metrics_cost_both_sides_capacity() {
    let dir = tempfile::tempdir().unwrap();
    let load = write_load(&dir, 120, |minute| 300 + minute % 30 * 100);
    let missing = |delay: &[&str]| {
        let flags = ["--autoscaler", "autoscaler.yaml", "--trace", &load];
        let (_, text) = replay(&[&flags, delay].concat());
        row(&text, "Missing capacity, in replica hours")
    };
    let at_once = missing(&["--scrape-interval", "0s", "--rate-window", "0s"]);
    let usual = missing(&[]);
    let late = missing(&["--scrape-interval", "1m", "--rate-window", "5m"]);
    for side in [AUTOSCALER, DEFAULT_HPA] {
        assert!(at_once[side] < usual[side]);
        assert!(usual[side] < late[side]);
    }
}

#[test]
fn flags_that_make_no_sense_are_refused() {
    for (flags, message) in [
        ("--scrape-interval 1m", "set --rate-window to 2m or more"),
        ("--rate-window 2h", "1h at most"),
        ("--capacity 0", "a number above 0"),
        ("--capacity cpu=5", "of the AutoScaler: request-rate"),
        ("--capacity 5 --capacity request-rate=6", "given twice"),
        ("--change-cost 5m", "--tune"),
    ] {
        let flags: Vec<_> = EXAMPLE.into_iter().chain(flags.split(' ')).collect();
        let (ok, text) = replay(&flags);
        assert!(!ok, "{flags:?}: {text}");
        assert!(text.contains(message), "{flags:?}: {text}");
    }
}

#[test]
fn a_file_may_have_the_autoscaler_and_its_profiles() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("all.yaml");
    let all = [
        "# Comment",
        &read_example("metric-profile.yaml"),
        &read_example("autoscaler.yaml"),
    ];
    std::fs::write(&path, all.join("\n---\n")).unwrap();
    let file = path.to_str().unwrap();
    let flags = [
        "--autoscaler",
        file,
        "--profile",
        file,
        "--trace",
        "load.csv",
    ];
    assert_eq!(replay(&flags), replay(&EXAMPLE));
}

#[test]
fn errors_name_the_file_and_the_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = read_example("autoscaler.yaml").replace("minReplicas: 2", "minReplicas: 50");
    let path = dir.path().join("wrong.yaml");
    std::fs::write(&path, manifest).unwrap();
    let wrong = path.to_str().unwrap();
    for (args, message) in [
        (
            ["--autoscaler", wrong, "--trace", "load.csv"],
            "minReplicas may not be above",
        ),
        (
            ["--autoscaler", "none.yaml", "--trace", "load.csv"],
            "cannot read none.yaml",
        ),
        (
            [
                "--autoscaler",
                "autoscaler.yaml",
                "--trace",
                "autoscaler.yaml",
            ],
            "no line has a time and a value",
        ),
    ] {
        let (ok, text) = replay(&args);
        assert!(!ok, "{args:?}: {text}");
        assert!(text.contains(message), "{args:?}: {text}");
    }
}
