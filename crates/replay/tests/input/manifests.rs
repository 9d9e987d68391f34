//! Tests that a replay accepts the manifests that kubectl and the API server accept, and refuses
//! those that they refuse.
//!
//! [`AUTOSCALER`] ends with the fields of its only metric. So the indentation of an appended line decides where it belongs: two
//! spaces put it into `spec`, and four into the metric. [`reference()`] returns the decisions of the unchanged manifest.

use crawl_api::autoscale::policy::build_scaling_behavior;
use scaling::{Amount, Behavior};

use crate::{AUTOSCALER, assert_refused, reference, replay, sample, utf16};

/// Replays a manifest on the reference load. Returns its decisions as CSV, or the error.
fn replay_with(manifest: impl AsRef<[u8]>) -> Result<String, String> {
    replay(manifest.as_ref(), &[&sample("reference.csv")])
}

#[test]
fn documents_and_lists_are_read_as_kubectl_reads_them() {
    let namespace = "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: x\n";
    let item = AUTOSCALER.trim_end().replace('\n', "\n  ");
    let other = AUTOSCALER.replace("shop", "mail").replace("100", "7");
    let json: serde_json::Value = serde_saphyr::from_str(AUTOSCALER).unwrap();
    let stored =
        "metadata:\n  creationTimestamp: \"2026-09-21T14:14:00Z\"\n  generation: 2\n  labels: {}\n";
    for manifest in [
        format!("{namespace}---\n{AUTOSCALER}").replace('\n', "\r\n"),
        format!("{namespace}--- # the scaler\n{AUTOSCALER}"),
        format!("---\n# nothing\n---\n{AUTOSCALER}...\n---\n"),
        format!("\u{feff}{AUTOSCALER}"),
        format!("apiVersion: v1\nkind: List\nitems:\n- {item}\n"),
        // Only the first AutoScaler is replayed.
        format!("{AUTOSCALER}---\n{other}"),
        // Fields without a value count as left out.
        format!("{AUTOSCALER}  behavior:\n  floors:\n"),
        // What `kubectl get` prints.
        format!("{AUTOSCALER}status:\n  desiredReplicas: 3\n").replace("metadata:\n", stored),
        json.to_string(),
    ] {
        assert_eq!(replay_with(&manifest), reference(), "{manifest}");
    }
    assert_eq!(replay_with(utf16(AUTOSCALER)), reference());
    let with_latin_1 = |line: &[u8]| replay_with([line, AUTOSCALER.as_bytes()].concat());
    assert_eq!(with_latin_1(b"# J\xfcrgen\n"), reference());
    assert_refused(
        with_latin_1(b"a: J\xfcrgen\n"),
        "line 1 has bytes that are not UTF-8",
    );
}

/// The preset stands for `behavior` below, and for a forecast that looks 30 s further ahead than a replica needs to be ready.
#[test]
fn a_preset_is_replayed_like_the_fields_that_it_stands_for() {
    // The load rises and falls every hour, for long enough that a forecast can learn.
    let rows = (0..180).flat_map(|minute: u32| {
        let load = 300 + 20 * (minute % 60).abs_diff(30);
        [(minute * 60).to_string(), format!(",{load}\n")]
    });
    let load = format!("t,value\n{}", rows.collect::<String>());
    let decide = |fields: &str| {
        let manifest = format!("{AUTOSCALER}  {fields}\n");
        replay(manifest.as_bytes(), &[load.as_bytes()]).unwrap()
    };
    let behavior = "behavior: {scaleDownMaxStep: 100%, scaleDownMinIntervalSeconds: 0, tolerance: {up: 0.05, down: 0.1}}";
    let preset = decide("preset: {readyAfterSeconds: 120}");
    assert!(preset.contains("Forecast"), "{preset}");
    assert_eq!(
        preset,
        decide(&format!(
            "{behavior}\n  forecast: {{lookAheadSeconds: 150}}"
        ))
    );
}

/// Writes each behavior as `--tune` does, and replays it. Decisions that differ from the reference show that it was applied.
#[test]
fn percentages_as_tuning_prints_them_are_replayed() {
    let changes: [fn(&mut Behavior); 4] = [
        |behavior| behavior.headroom = Amount::percent(10),
        |behavior| behavior.up.max_step = Amount::percent(1000),
        |behavior| behavior.up.max_step = Amount::replicas(1),
        |behavior| {
            behavior.down.max_step = Amount::percent(100);
            behavior.down.stabilization = jiff::SignedDuration::ZERO;
        },
    ];
    for change in changes {
        let mut behavior = Behavior::default();
        behavior.up.max_step = Amount::percent(10);
        change(&mut behavior);
        let block = serde_saphyr::to_string(&build_scaling_behavior(&behavior))
            .unwrap()
            .trim_end()
            .replace('\n', "\n    ");
        let decisions = replay_with(format!("{AUTOSCALER}  behavior:\n    {block}\n")).unwrap();
        // A step of 1000 % need not change the decisions, so it only has to be accepted.
        if behavior.up.max_step != Amount::percent(1000) {
            assert_ne!(Ok(decisions), reference(), "{block}");
        }
    }
}

#[test]
fn unknown_fields_and_wrong_values_are_named() {
    for (addition, message) in [
        (
            "  behaviour: {scaleUpMaxStep: 1}",
            "unknown field \"spec.behaviour\": write one of behavior,",
        ),
        (
            "  behavior: {scaleDown: {stabilizationWindowSeconds: 0}}",
            "\"spec.behavior.scaleDown\"",
        ),
        (
            "    behavior: {tolerance: {upp: 0.1}}",
            "\"spec.metrics[0].behavior.tolerance.upp\"",
        ),
        ("behavior: {headroom: 1}", "unknown field \"behavior\""),
        (
            "  behavior: {tolerance: {up: 10}}",
            "spec.behavior.tolerance.up is 10: it may be at most 1",
        ),
        (
            "  behavior: {scaleUpMaxStep: 0}",
            "scaleUpMaxStep must be a number from 1 to 1000",
        ),
        (
            "  behavior: {scaleDownMaxStep: 500%}",
            "spec.behavior.scaleDownMaxStep is \"500%\"",
        ),
        (
            "  behavior: {headroom: 0.1}",
            "spec.behavior.headroom is 0.1",
        ),
        (
            "  behavior: {scaleUpWindowSeconds: 60}",
            "needs scaleUpMaxPerWindow",
        ),
        (
            "  pollIntervalSeconds: 1",
            "spec.pollIntervalSeconds is 1: it must be at least 5",
        ),
        (
            "  pollIntervalSeconds: 15s",
            "spec.pollIntervalSeconds: invalid type",
        ),
        ("  maxReplicas: 30", "duplicate"),
        (
            "  - {name: r, type: Prometheus, metricProfileRef: q, targetPerReplica: 1}",
            "the name \"r\" twice",
        ),
    ] {
        assert_refused(replay_with(format!("{AUTOSCALER}{addition}\n")), message);
    }
    for (from, to, message) in [
        (
            "kind: AutoScaler",
            "kind: HorizontalPodAutoscaler",
            "only these kinds: HorizontalPodAutoscaler",
        ),
        ("v1alpha1", "v2", "write autoscale.example.com/v1alpha1"),
        (
            "metadata:",
            "metadata:\n  label: {a: b}",
            "unknown field \"metadata.label\"",
        ),
    ] {
        assert_refused(replay_with(AUTOSCALER.replace(from, to)), message);
    }
}
