//! Tests how a replay reads recorded load. The same load must give the same decisions in each
//! format, and what could mean two things is refused.
//!
//! [`AUTOSCALER`] has one metric, `r`, of which a replica serves 100. [`reference()`] returns its decisions for [`LOAD`]. A replay
//! calls its files `load1`, `load2` and so on.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{AUTOSCALER, assert_refused, reference, replay, sample, utf16};

/// The load of `reference.csv`: one value for each minute from 2026-09-21 14:14:00 UTC.
const LOAD: [i64; 6] = [200, 400, 1200, 900, 300, 200];
const START: i64 = 1_790_000_040;

/// A line that adds the metric `q` if it is appended to [`AUTOSCALER`].
const SECOND_METRIC: &str =
    "  - {name: q, type: Prometheus, metricProfileRef: p, targetPerReplica: 10}\n";

/// Replays the reference AutoScaler on a file with this content. Returns its decisions as CSV, or the error.
fn replay_load(trace: impl AsRef<[u8]>) -> Result<String, String> {
    replay(AUTOSCALER.as_bytes(), &[trace.as_ref()])
}

/// Builds a file: `header`, and then `line` for each value of [`LOAD`]. `{m}` is its minute, `{t}` its Unix time and `{v}` the value.
fn table(header: &str, line: &str) -> String {
    let lines = (0..).zip(LOAD).map(|(index, value)| {
        line.replace("{m}", &(14 + index).to_string())
            .replace("{t}", &(START + 60 * index).to_string())
            .replace("{v}", &value.to_string())
            + "\n"
    });
    std::iter::once(header.to_owned()).chain(lines).collect()
}

/// What a replay prints, which begins with a summary of the load. `empty_means` is the MetricProfile's `emptyMeans`.
fn summary(trace: &str, empty_means: &str) -> String {
    let profile = json!({
        "metadata": {"name": "p"},
        "spec": {"source": "main", "query": "r", "kind": "Total", "emptyMeans": empty_means},
    });
    let profiles = [serde_json::from_value(profile).unwrap()];
    let autoscaler = serde_saphyr::from_str(AUTOSCALER).unwrap();
    replay::compare(
        &autoscaler,
        &profiles,
        &[("r", trace.to_owned())],
        Duration::from_secs(30),
    )
    .unwrap()
}

/// A response of Prometheus to `query_range`, with one series.
fn prometheus(values: &Value) -> Value {
    json!({"status": "success", "data": {"resultType": "matrix", "result": [{"metric": {}, "values": values}]}})
}

#[test]
fn exports_of_grafana_cloudwatch_datadog_prometheus_and_excel_are_read() {
    let reference = reference();
    for name in [
        "cloudwatch.csv",
        "cloudwatch.json",
        "datadog.csv",
        "datadog.json",
        "excel-bom.csv",
        "excel-semicolon.csv",
        "grafana.csv",
        "grafana-raw.csv",
        "header-time.csv",
        "milliseconds.csv",
        "prometheus-newest-first.json",
        "prometheus-repeated-time.json",
        "prometheus-utf16.json",
        "quoted.csv",
    ] {
        assert_eq!(replay_load(sample(name)), reference, "{name}");
    }
}

#[test]
fn tables_may_have_titles_other_delimiters_and_more_columns() {
    let reference = reference();
    for (header, line) in [
        // No header.
        ("", "{t},r,{v}"),
        ("", "{t}\t{v}"),
        // Grafana's export for Excel.
        (
            "sep=;\r\nSeries;Time;Value\r\n",
            "\"all\";2026-09-21T14:{m}:00.000Z;{v}\r",
        ),
        // Titles above the header.
        (
            "Requests of the shop\nExported,2026-09-22\nPeriod,60\n\nTime,requests\n",
            "{t},{v}",
        ),
        // A comment, and a column whose name is a number.
        ("# a comment\nTime|200\n", "{t}|{v}"),
        // A row of units, an empty last column, and a space before the quotes.
        ("Time,requests,\nUTC,req/s,\n", "{t}, \"{v}\","),
        // Another order, in other letters.
        ("VALUE,Metric,T\n", "{v},r,{t}"),
        // German, with the day and the time of day in two columns.
        ("Datum;Uhrzeit;Anfragen\n", "21.09.2026;14:{m};{v},00"),
        // pandas: row numbers without a name, and nanoseconds.
        (",timestamp,value\n", "{m},{t}000000000,{v}.0"),
        // Of two series, the one with the name of the metric counts.
        ("Time,errors,r\n", "{t},1,{v}"),
        ("t,r,errors\n", "{t},{v} req/s,1"),
        // No column has the name of a time, so the first is taken. Its name gives the unit.
        ("minute,load,note\n", "{m},{v},no. {m}"),
        // InfluxDB: the time is `_time`, although `_start` has dates too.
        (
            "#group,false\n,result,table,_start,_time,_value\n",
            ",_result,0,2026-09-21T00:00:00Z,2026-09-21T14:{m}:00Z,{v}",
        ),
    ] {
        let text = table(header, line);
        assert_eq!(replay_load(&text), reference, "{text}");
    }
    let text = table("Time\trequests\n", "2026-09-21 14:{m}:00\t{v}");
    // The same table in UTF-16, and with a row of totals.
    assert_eq!(replay_load(utf16(&text)), reference);
    assert_eq!(replay_load(format!("{text}\t\nTotal\t3200\n")), reference);
    // Newest first, with carriage returns as line ends.
    let mut lines: Vec<_> = text.lines().collect();
    lines[1..].reverse();
    assert_eq!(replay_load(lines.join("\r")), reference);
}

#[test]
fn a_zone_in_the_header_applies_to_dates_without_one() {
    for (header, date) in [
        ("Time (UTC+2)", "2026-09-21 16:{m}"),
        ("Time (CEST)", "9/21/2026 4:{m} PM"),
        ("Time (CEST)", "2026-09-21T14:{m}:00Z"),
        ("Time (local)", "2026-09-21 14:{m}"),
    ] {
        let trace = table(&format!("{header};r\n"), &format!("{date};{{v}}"));
        let text = summary(&trace, "Failure");
        assert!(
            text.contains("from 2026-09-21 14:14:00 UTC"),
            "{header}: {text}"
        );
    }
}

#[test]
fn dates_are_read_in_the_forms_and_zones_that_programs_write() {
    for date in [
        "2026-09-21T16:{m}:00+02:00",
        "2026-09-21 08:{m}:00.000 -0600",
        "2026-09-21 14:{m}:00 +0000 UTC",
        "2026-09-21 16:{m} CEST",
        "9/21/2026 2:{m}:00 PM",
        "9/21/26, 2:{m}\u{202f}pm",
        "21/09/2026 14:{m}",
        "21-Sep-2026 14:{m}",
        "Sep 21, 2026 @ 14:{m}:00.000",
        "Mon, 21 September 2026 14:{m}:00 GMT",
        "Mon Sep 21 2026 16:{m}:00 GMT+0200 (Central European Summer Time)",
    ] {
        let text = summary(&table("Time;r\n", &format!("{date};{{v}}")), "Failure");
        let expected = "Read 6 values of r over 5 min from 2026-09-21 14:14:00 UTC: step 60 s, peak 1200, 0 failures.\n";
        assert!(text.starts_with(expected), "{date}: {text}");
    }
}

#[test]
fn the_order_of_year_month_and_day_is_read_from_a_midnight_or_refused() {
    for (evening, morning, day) in [
        ("3/4/2026", "3/5/2026", "2026-03-04"),
        ("3/4/2026", "4/4/2026", "2026-04-03"),
        ("26/03/02", "26/03/03", "2026-03-02"),
        ("26/03/02", "27/03/02", "2002-03-26"),
        ("03/02/26", "03/03/26", "2026-03-02"),
        ("21.09.26", "22.09.26", "2026-09-21"),
        ("21-Sep-26", "22-Sep-26", "2026-09-21"),
        ("26-09-21", "26-09-22", "2026-09-21"),
    ] {
        let text = summary(&format!("{evening} 23:59,1\n{morning} 0:00,1\n"), "Failure");
        let expected = format!("over 1 min from {day} 23:59");
        assert!(text.contains(&expected), "{evening}: {text}");
    }
    for (first, second, days) in [
        (
            "3/4/2026 10:00",
            "3/4/2026 10:01",
            "2026-03-04 or 2026-04-03",
        ),
        (
            "26/03/02 10:00",
            "26/03/02 10:01",
            "2002-03-26 or 2026-03-02",
        ),
        (
            "21.09.26 10:00",
            "21.09.26 10:01",
            "2026-09-21 or 2021-09-26",
        ),
        // These may be a day or a month apart.
        ("1/2/2026", "1/3/2026", "2026-01-02 or 2026-02-01"),
    ] {
        assert_refused(
            replay_load(format!("t,value\n{first},1\n{second},1\n")),
            &format!("line 2: \"{first}\" may be {days}: write the year first"),
        );
    }
    assert_refused(
        replay_load(table("t,value\n", "Sep 21 14:{m}:00,{v}")),
        "line 2: \"Sep 21 14:14:00\" is not a time: write all times as seconds, or all as dates with a year",
    );
}

#[test]
fn a_header_gives_the_unit_of_the_times_only_if_it_says_nothing_else() {
    for name in [
        "Time (last 24 h)",
        "Time (5m)",
        "time of day",
        "Time (last hour)",
    ] {
        assert_refused(
            replay_load(format!("{name},value\n0,1\n60,1\n")),
            &format!(
                "line 2: the unit of the time \"0\" is unclear, because its column is called \"{name}\""
            ),
        );
        // A Unix time has only one meaning.
        assert_eq!(
            replay_load(table(&format!("{name},r\n"), "{t},{v}")),
            reference()
        );
    }
    for (header, times, span) in [
        ("seconds since start,r", [0, 120], "2 min"),
        ("Time (mins),r", [0, 2], "2 min"),
        ("time in minutes,r", [0, 2], "2 min"),
        ("Time,r\nmin,req/s", [0, 2], "2 min"),
        ("elapsed_us,r", [0, 120_000_000], "2 min"),
        ("minute,r", [START, START + 120], "2 min"),
        // The second time is as large as a Unix time.
        ("t [ms],r", [0, 1_209_600_000], "14 d 0 h"),
    ] {
        let [first, last] = times;
        let text = summary(&format!("{header}\n{first},1\n{last},1\n"), "Failure");
        assert!(text.contains(&format!("over {span}")), "{header}: {text}");
    }
    assert_refused(replay_load("day,r\n20260921,1\n20260922,1"), "out of range");
}

#[test]
fn bytes_that_are_not_utf_8_are_refused_only_in_a_time_or_a_value() {
    let latin_1 =
        |text: &str| -> Vec<u8> { text.chars().map(|c| u8::try_from(c).unwrap()).collect() };
    let text = table("# für Jürgen\nZeit;Größe;Notiz\n", "{t};{v};schön");
    assert_eq!(replay_load(latin_1(&text)), reference());
    for text in [
        "t;r\n0;1\u{a0}200\n60;900",
        "t;r\n9/21/2026 2:14\u{a0}PM;1\n9/21/2026 2:15\u{a0}PM;1",
        // The column of errors must not be taken for the load.
        "t;load;errors\n0;1\u{a0}200;1\n60;1\u{a0}300;2",
    ] {
        let error = replay_load(latin_1(text)).unwrap_err();
        assert!(error.contains("line 2: "), "{error}");
        assert!(error.contains("save the file as UTF-8"), "{error}");
    }
    let without_mark = &utf16(&text)[2..];
    assert_refused(
        replay_load(without_mark),
        "it is not text: save it as UTF-8",
    );
}

#[test]
fn files_in_different_units_are_refused_although_the_first_names_none() {
    let files = ["", " req/s", " B/s"].map(|unit| table("Time;r\n", &format!("{{t}};{{v}}{unit}")));
    let traces = files.each_ref().map(String::as_bytes);
    let error = replay(AUTOSCALER.as_bytes(), &traces).unwrap_err();
    assert!(error.contains("export both in the same unit"), "{error}");
}

#[test]
fn values_may_have_units_and_thousands_separators() {
    let reference = reference();
    // Each value is followed by `unit`, except that the highest one, 1200, is written as `peak`.
    for (unit, peak) in [
        ("", "1,200"),
        ("", "1.200"),
        ("", "1'200"),
        ("", "1\u{a0}200"),
        ("", "1200000m"),
        ("", "1.2E+03"),
        ("", "1.20 K"),
        ("", "0.0012 Mil"),
        ("", "0,0012 Mio"),
        (",0", "1.200,0"),
        (" req/s", "1.20K req/s"),
        (" B/s", "1,2 kB/s"),
        (" B", "1.171875 KiB"),
        (" msg/s", "1,200.00 msg/s"),
    ] {
        let text = table("Time;r\n", &format!("{{t}};{{v}}{unit}"))
            .replace(&format!(";1200{unit}"), &format!(";{peak}"));
        assert_eq!(replay_load(&text), reference, "{text}");
    }
    // With commas between the columns, a point is a decimal point.
    assert!(summary("0,r,1.234\n60,r,1.100\n", "Failure").contains("peak 1.234,"));
}

#[test]
fn other_responses_and_lists_of_rows_are_read() {
    let times: Vec<_> = (0..6).map(|minute| (START + 60 * minute) * 1000).collect();
    let rows = |row: fn(i64, i64) -> Value| -> Vec<Value> {
        times
            .iter()
            .zip(LOAD)
            .map(|(time, value)| row(time / 1000, value))
            .collect()
    };
    let pairs = rows(|time, value| json!([time, value.to_string()]));
    let mut datapoints =
        rows(|time, value| json!({"Timestamp": time, "Sum": value, "Unit": "Count"}));
    // CloudWatch does not sort its data points.
    datapoints.swap(1, 4);
    let page = |range: std::ops::Range<usize>, status| json!({"Id": "m1", "Label": "x", "Timestamps": times[range.clone()], "Values": LOAD[range], "StatusCode": status});
    let fields = json!([{"name": "Time", "type": "time"}, {"name": "Value", "type": "number"}]);
    let frame = json!({"schema": {"fields": fields}, "data": {"values": [times, LOAD]}});
    let reference = reference();
    for text in [
        // Two responses of Prometheus that overlap, and then only the list of results.
        format!("{}\n{}", prometheus(&json!(pairs[..4])), prometheus(&json!(pairs[2..]))),
        json!([{"metric": {"job": "shop"}, "values": pairs}]).to_string(),
        // CloudWatch: statistics, and then two pages of one query.
        json!({"Label": "RequestCount", "Datapoints": datapoints}).to_string(),
        json!({"MetricDataResults": [page(3..6, "PartialData"), page(0..3, "Complete")]}).to_string(),
        // Datadog.
        json!({"data": {"attributes": {"series": [{"query_index": 0}], "times": times, "values": [LOAD]}}}).to_string(),
        // Grafana: a response, and then only its data frames.
        json!({"results": {"A": {"status": 200, "frames": [frame]}}}).to_string(),
        json!([frame]).to_string(),
        // A response that was copied from a chat.
        format!("```json\n// load\n{}\n```\n", prometheus(&json!(pairs))),
        // Plain rows: a list of pairs, and then one object on each line.
        json!(pairs).to_string(),
        table("", r#"{"time": "2026-09-21T14:{m}:00Z", "value": {v}}"#),
    ] {
        assert_eq!(replay_load(&text), reference, "{text}");
    }
}

/// `part1.csv` and `part2.csv` together have the reference load, and `grafana.csv` has all of it once more. The parts may come
/// in any order, repeat each other, or be concatenated in one file.
#[test]
fn parts_of_a_recording_are_joined_unless_they_disagree() {
    let first = sample("part1.csv");
    let second = sample("part2.csv");
    let join = |parts: &[&[u8]]| replay(AUTOSCALER.as_bytes(), parts);
    assert_eq!(join(&[&first, &second]), reference());
    assert_eq!(
        join(&[&second, &sample("grafana.csv"), &first]),
        reference()
    );
    assert_eq!(join(&[&[&first[..], &second].concat()]), reference());
    let with_marks = [&first[..], &second].join("\u{feff}".as_bytes());
    assert_eq!(join(&[&with_marks]), reference());
    // The same times with other values.
    let other = table("", "{t},1{v}");
    assert_refused(
        join(&[&first, other.as_bytes()]),
        "load2, line 1 and load1, line 2 are two values of the metric r",
    );
}

#[test]
fn several_metrics_are_found_by_their_names() {
    let both = format!("{AUTOSCALER}{SECOND_METRIC}");
    let run = |trace: &str| replay(both.as_bytes(), &[trace.as_bytes()]);
    // The load of `q` is 140 to 190, which needs 14 to 19 replicas. That is more than `r` needs, so the decisions change.
    let long = run(&table("t,metric,value\n", "{t},r,{v}\n{t},q,{m}0")).unwrap();
    assert_ne!(Ok(&long), reference().as_ref());
    // The same load with a column for each metric. Upper and lower case do not matter.
    assert_eq!(run(&table("Time,Q,r\n", "{t},{m}0,{v}")), Ok(long));
    assert_refused(
        run("0,load,1\n90,load,1"),
        "the AutoScaler has the metrics r, q",
    );
    assert_refused(run("0,r,1\n90,r,1"), "no values of the metric q");
    assert_refused(
        run("0,r,1\n60,r,1\n7200,q,1\n7260,q,1"),
        "r end before those of q begin",
    );
}

#[test]
fn gaps_failures_and_partial_responses_are_reported() {
    assert_failures_are_counted();
    assert_guessed_columns_are_named();
    assert_a_gap_is_reported_in_csv_and_json();
    assert_warnings_of_the_server_are_shown();
}

/// Only the first and the last of the eight values are usable.
fn assert_failures_are_counted() {
    let text = summary(
        "0,5\n60,empty\n120,error:timeout\n180,error:503\n240,\n300,NaN\n360,-1\n420,7\n",
        "Failure",
    );
    assert!(
        text.starts_with("Read 8 values of r over 7 min: step 60 s, peak 7, 6 failures.\n"),
        "{text}"
    );
}

/// No column has the name of a time, so the first is taken, and the one that was probably meant is left out.
fn assert_guessed_columns_are_named() {
    let text = summary("id,elapsed,value\n1,0,5\n20,60,7\n", "Failure");
    assert!(
        text.contains("read from the first column, \"id\""),
        "{text}"
    );
    assert!(text.contains("left out: \"elapsed\""), "{text}");
}

/// The load has a value each minute, but none between second 120 and the same time on the next day.
fn assert_a_gap_is_reported_in_csv_and_json() {
    let gap = String::from_utf8(sample("gap-one-day.csv")).unwrap();
    let text = summary(&gap, "Failure");
    assert!(
        text.contains("Warning: r has 1 gap without values, 23 h 59 min in all"),
        "{text}"
    );
    let decisions = replay_load(&gap).unwrap();
    let noon = decisions
        .lines()
        .find(|line| line.starts_with("43200,"))
        .unwrap();
    // In the gap the metric fails, and the true load stays at its last value, which needs 2 replicas.
    assert!(noon.starts_with("43200,2.00,"), "{noon}");
    assert!(noon.contains("AllMetricsFailed"), "{noon}");
    let response = response_with_gap();
    assert_eq!(replay_load(response.to_string()), Ok(decisions));
    assert!(summary(&gap, "Zero").contains("A gap counts as no load"));
}

/// The load of `gap-one-day.csv` as a response of Prometheus.
fn response_with_gap() -> Value {
    let points = json!([
        [0, "200"],
        [60, "200"],
        [120, "200"],
        [86520, "2000"],
        [86580, "2000"]
    ]);
    prometheus(&points)
}

fn assert_warnings_of_the_server_are_shown() {
    let mut response = response_with_gap();
    response["warnings"] = json!(["store 2 is down"]);
    response["isPartial"] = json!(true);
    let text = summary(&response.to_string(), "Failure");
    assert!(text.contains("store 2 is down"), "{text}");
    assert!(text.contains("the response is partial"), "{text}");
}

#[test]
fn what_cannot_be_read_for_sure_is_refused_with_line_and_remedy() {
    for (name, message) in [
        (
            "two-pods-same-time.csv",
            "line 3 repeats the time of line 2",
        ),
        ("excel-serial-days.csv", "shorter than a poll interval"),
        ("all-empty.csv", "no usable value"),
        ("two-rows.csv", "too short to tune"),
        ("prometheus-huge-time.json", "is out of range"),
    ] {
        assert_refused(replay_load(sample(name)), message);
    }
    for (text, message) in [
        // Files that are no table. A ZIP file begins with `PK`.
        ("", "it is empty"),
        ("PK\u{3}\u{4}\u{14}\0", "it is not text"),
        ("<html>Log in</html>", "HTML"),
        ("t,value\n", "no line has a time and a value"),
        // Cells and rows that cannot be read.
        ("0,r,many", "line 1: \"many\" is neither a number"),
        (
            "t,value\nsoon,1\n60,1\n120,1",
            "line 2: \"soon\" is not a time",
        ),
        ("t,value\n0,1\n\n\n60,about 2\n120,1", "line 5: \"about 2\""),
        ("t,value\n0,1\n60,2,5\n", "line 3 has more than 2 columns"),
        ("t,value\n0,1\n60\n", "line 3 has fewer than 2 columns"),
        (
            "t,value,note\n0,1,\n60,2,\"open\n120,3,\n",
            "line 3: a cell goes on",
        ),
        // Columns, numbers and dates that could mean something else.
        ("200,1790000040\n400,1790000100", "looks like a Unix time"),
        ("0,1\n120,1\n60,1", "line 3: the time 60 is lower"),
        (
            "t;value\n0;1.234\n60;2.345",
            "line 2: in \"1.234\", the '.' may stand",
        ),
        (
            "t;value\n0;1.5\n60;2,5",
            "line 3: \"2,5\" has another decimal mark",
        ),
        (
            "t,value\n0,900 ms\n60,1.2 s",
            "line 3: \"1.2 s\" has another unit",
        ),
        (
            "t,value\n0,900\n60,1.200",
            "line 3: in \"1.200\", the '.' may stand",
        ),
        (
            "t;value\n0;1100\n60;1,200",
            "line 3: in \"1,200\", the ',' may stand",
        ),
        (
            "t,value\n0,900k\n60,2m",
            "line 3: in \"2m\", the m may mean",
        ),
        (
            "t,value\n0,1.1m\n60,1.2m",
            "line 2: in \"1.1m\", the m may mean",
        ),
        (
            "2026-09-21 10:00 CST,1\n2026-09-21 10:01 CST,1",
            "line 1: the time zone",
        ),
        (
            "2026-02-28 10:00,1\n2026-02-30 10:00,1",
            "line 2: \"2026-02-30 10:00\" is not a time",
        ),
        ("2026092114,1\n2026092214,1", "a date without separators"),
        ("2609211414,1\n2609211514,1", "a date without separators"),
        ("20260921141400,1\n20260921141500,1", "out of range"),
        (
            "46286.0,1\n46286.5,1\n46287.0,1\n46387.0,1",
            "seems to count days",
        ),
        // Several series for one metric.
        (
            "Time,a,b\n0,1,2\n60,1,2",
            "2 series instead of one (\"a\", \"b\")",
        ),
        ("Time,a,a\n0,1,1\n60,1,1", "2 series instead of one"),
        (
            "time,pod,value\n0,a,1\n7,b,1\n60,a,1\n67,b,1",
            "2 series instead of one",
        ),
        // Responses that report an error, or have no usable series.
        (
            "Id,m1\nStatusCode,Forbidden\nLabel,x\n0,1\n60,1",
            "the status \"Forbidden\"",
        ),
        (r#"{"status":"error","error":"bad query"}"#, "bad query"),
        (r#"{"data":{"result":[]}}"#, "the query has no result"),
        (
            r#"{"data":{"result":[{"metric":{},"value":[0,"1"]}]}}"#,
            "query_range",
        ),
        (
            r#"{"data":{"result":[{"values":[[0,"1"],[0,"2"],[60,"1"]]}]}}"#,
            "entry 2 and load1, entry 1",
        ),
        (
            r#"{"data":{"result":[{"values":[[0,"1"],[60,"1"]]},{"values":[[0,"1"],[60,"2"]]}]}}"#,
            "add the series up",
        ),
        (r#"{"data":{"result":[{"values":[[0,"1"],"#, "incomplete"),
        (r#"{"title":"a dashboard"}"#, "not a response of Prometheus"),
    ] {
        assert_refused(replay_load(text), message);
    }
}

#[test]
fn input_beyond_the_limits_is_refused() {
    let years = || replay_load(sample("span-56-years.csv"));
    // One wrong time makes the load too long, so the error also names the lines around the jump.
    assert_refused(years(), "spans 20718 days");
    assert_refused(years(), "line 2 to load1, line 3");
    // A poll every 5 s for 30 million seconds makes 6 million polls, and 2.5 million are allowed.
    let often = format!("{AUTOSCALER}  pollIntervalSeconds: 5\n");
    assert_refused(
        replay(often.as_bytes(), &[b"0,1\n30000000,1"]),
        "raise pollIntervalSeconds",
    );
    // One byte, and then one line, more than the limit.
    assert_refused(
        replay_load(vec![b'0'; (32 << 20) + 1]),
        "larger than 32 MiB",
    );
    assert_refused(
        replay_load("0\n".repeat(2_000_001)),
        "more than 2000000 lines",
    );
}
