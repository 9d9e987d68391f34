//! Reads recorded load from JSON: the responses of Prometheus, CloudWatch, Datadog and Grafana, and
//! plain lists of rows. A file may have several such documents.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use serde_json::Value;

use super::columns::{self, Row};
use super::{Cell, Export, Position, Sample, Series, numbers, quoted, times};

const UNKNOWN: &str = "it is not a response of Prometheus, CloudWatch, Datadog or Grafana, nor a list of times and \
                       values: save the whole response, or export CSV";

/// The most different keys that objects may have and still count as the rows of a table.
const MAX_KEYS: usize = 100;
/// In JSON, a number such as 1.234 has a decimal point, and no thousands separator.
const USES_POINTS: bool = true;

/// Reads the series of all JSON documents in the text.
pub(super) fn parse(text: &str) -> anyhow::Result<Export> {
    let documents: Vec<Value> = serde_json::Deserializer::from_str(text)
        .into_iter()
        .collect::<Result<_, _>>()
        .context("the JSON is invalid or incomplete, so export it again")?;
    let mut export = Export::default();
    let mut rows = Vec::new();
    for document in &documents {
        // A list of objects or of lists has several documents or rows.
        if document.is_array() && items(document).all(is_nested) {
            items(document).try_for_each(|item| export.add_document(item, &mut rows))?;
        } else {
            export.add_document(document, &mut rows)?;
        }
    }
    if !rows.is_empty() {
        let table = read_rows(&rows)?;
        export.series.extend(table.series);
        export.warnings.extend(table.warnings);
    }
    Ok(export)
}

/// Returns a warning for `PartialData`, and for a status that we do not know.
pub(super) fn check_cloudwatch_status(status: &str) -> anyhow::Result<Option<String>> {
    match status.trim().to_lowercase().as_str() {
        "complete" => Ok(None),
        "internalerror" | "forbidden" => bail!(
            "CloudWatch reports the status {}: export the load again",
            quoted(status)
        ),
        _ => Ok(Some(format!(
            "values may be missing, because CloudWatch reports the status {}",
            quoted(status)
        ))),
    }
}

impl Export {
    /// Recognises the program that wrote a document, and adds its series. Rows of a table, including any unknown document, are
    /// collected in `rows` to be read together later.
    fn add_document<'a>(
        &mut self,
        document: &'a Value,
        rows: &mut Vec<&'a Value>,
    ) -> anyhow::Result<()> {
        self.check_response(document)?;
        let has = |pointer| document.pointer(pointer).is_some_and(Value::is_array);
        if has("/data/result") {
            items(&document["data"]["result"]).try_for_each(|series| self.add_prometheus(series))
        } else if document["metric"].is_object() {
            self.add_prometheus(document)
        } else if has("/MetricDataResults") {
            self.add_cloudwatch(&document["MetricDataResults"])
        } else if has("/Datapoints") {
            rows.extend(items(&document["Datapoints"]));
            Ok(())
        } else if has("/data/attributes/times") {
            self.add_datadog_v2(&document["data"]["attributes"])
        } else if has("/series")
            && items(&document["series"]).all(|series| series["pointlist"].is_array())
        {
            items(&document["series"]).try_for_each(|series| self.add_datadog_v1(series))
        } else if let Some(results) = document["results"].as_object() {
            // Grafana has a result with data frames for each query.
            results.values().try_for_each(|result| {
                self.check_response(result)?;
                items(&result["frames"]).try_for_each(|frame| self.add_grafana(frame))
            })
        } else if has("/schema/fields") {
            self.add_grafana(document)
        } else {
            rows.push(document);
            Ok(())
        }
    }

    /// Fails if a response reports an error, and passes on its warnings.
    fn check_response(&mut self, response: &Value) -> anyhow::Result<()> {
        let errors = [messages(&response["error"]), messages(&response["errors"])].concat();
        if !errors.is_empty() || response["status"] == "error" {
            bail!(
                "the server responded with an error: {:?}",
                errors.join("; ")
            );
        }
        for warning in [
            messages(&response["warnings"]),
            messages(&response["Messages"]),
        ]
        .concat()
        {
            self.warnings.push(format!(
                "the real load may have been higher, because the server warns: {warning:?}"
            ));
        }
        // VictoriaMetrics sets it instead of `warnings`.
        if response["isPartial"] == true {
            self.warnings.push(
                "the real load may have been higher, because the response is partial".to_owned(),
            );
        }
        Ok(())
    }

    fn add_prometheus(&mut self, series: &Value) -> anyhow::Result<()> {
        if series.get("histograms").is_some() {
            bail!("the result is a histogram: query a number, for example with histogram_count()");
        }
        if !series["values"].is_array() {
            bail!(
                "it is the response to a query of one moment: ask /api/v1/query_range, with start, end and step"
            );
        }
        let name = prometheus_name(&series["metric"]);
        // The export of VictoriaMetrics has the times in a list of their own.
        match series.get("timestamps") {
            Some(times) => self.add_lists(&name, times, &series["values"]),
            None => self.add_series(&name, pairs(&series["values"])),
        }
    }

    fn add_cloudwatch(&mut self, results: &Value) -> anyhow::Result<()> {
        for result in items(results) {
            self.check_response(result)?;
            // Only the status of a query's last page counts, because the AWS CLI joins pages of which all others are partial.
            let last_page = items(results).rfind(|other| other["Id"] == result["Id"]);
            if let Some(status) = last_page.and_then(|page| page["StatusCode"].as_str()) {
                self.warnings.extend(check_cloudwatch_status(status)?);
            }
            let name = cloudwatch_name(result, results);
            self.add_lists(&name, &result["Timestamps"], &result["Values"])?;
        }
        Ok(())
    }

    fn add_datadog_v1(&mut self, series: &Value) -> anyhow::Result<()> {
        let name = ["expression", "metric", "scope"]
            .iter()
            .find_map(|key| series[key].as_str());
        self.add_series(name.unwrap_or("value"), pairs(&series["pointlist"]))
    }

    fn add_datadog_v2(&mut self, attributes: &Value) -> anyhow::Result<()> {
        for (index, values) in items(&attributes["values"]).enumerate() {
            let series = &attributes["series"][index];
            let query = format!(
                "query{}",
                series["query_index"].as_u64().unwrap_or_default() + 1
            );
            let name: Vec<_> = std::iter::once(query)
                .chain(items(&series["group_tags"]).map(text))
                .collect();
            self.add_lists(&name.join(" "), &attributes["times"], values)?;
        }
        Ok(())
    }

    /// Adds the series of one of Grafana's data frames, which has a list of values for each field.
    fn add_grafana(&mut self, frame: &Value) -> anyhow::Result<()> {
        for notice in
            items(&frame["schema"]["meta"]["notices"]).filter(|notice| notice["severity"] != "info")
        {
            self.warnings
                .push(format!("Grafana warns: {}", notice["text"]));
        }
        let fields = || items(&frame["schema"]["fields"]).zip(items(&frame["data"]["values"]));
        for (field, values) in fields().filter(|(field, _)| field["type"] == "number") {
            let (_, times) = fields()
                .find(|(field, _)| field["type"] == "time")
                .context("a data frame has no times: query a time series")?;
            self.add_lists(&grafana_name(frame, field), times, values)?;
        }
        Ok(())
    }

    /// Adds a series whose times and values are two lists.
    fn add_lists(&mut self, name: &str, times: &Value, values: &Value) -> anyhow::Result<()> {
        let time_count = items(times).len();
        let value_count = items(values).len();
        if time_count != value_count {
            bail!(
                "{} has {time_count} times and {value_count} values: export it again",
                quoted(name)
            );
        }
        self.add_series(name, items(times).zip(items(values)))
    }

    /// Adds a series from pairs of a time and a value. They are parsed as text, in the same way as the cells of a CSV file.
    fn add_series<'a>(
        &mut self,
        name: &str,
        points: impl Iterator<Item = (&'a Value, &'a Value)>,
    ) -> anyhow::Result<()> {
        let (time_texts, value_texts): (Vec<_>, Vec<_>) = points
            .map(|(time, value)| (text(time), text(value)))
            .unzip();
        let times = times::parse(&to_cells(&time_texts), "", USES_POINTS)?;
        let (values, unit) = numbers::parse_values(&to_cells(&value_texts), USES_POINTS)?;
        let samples = positions()
            .zip(times)
            .zip(values)
            .map(|((position, time), value)| Sample {
                time,
                value,
                position,
            });
        self.series.push(Series {
            name: name.to_owned(),
            unit,
            has_fixed_step: true,
            samples: samples.collect(),
        });
        Ok(())
    }
}

/// The messages in a field, which may hold one text, a list of texts, or CloudWatch's objects with a `Value`.
fn messages(field: &Value) -> Vec<String> {
    std::iter::once(field)
        .chain(items(field))
        .filter_map(|item| item.as_str().or_else(|| item["Value"].as_str()))
        .filter(|text| !text.is_empty())
        .map(|text| runtime_kit::shortened(text, 300))
        .collect()
}

/// Names a series by its labels, such as `requests{job=shop}`.
fn prometheus_name(metric: &Value) -> String {
    let labels: BTreeSet<_> = metric
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(label, _)| *label != "__name__")
        .map(|(label, value)| format!("{label}={}", text(value)))
        .collect();
    let name = metric["__name__"].as_str().unwrap_or("value");
    if labels.is_empty() {
        name.to_owned()
    } else {
        format!("{name}{{{}}}", Vec::from_iter(labels).join(","))
    }
}

/// Names a series by its label, or by its ID if another query has the same label.
fn cloudwatch_name(result: &Value, all_results: &Value) -> String {
    let is_label_shared = items(all_results)
        .any(|other| other["Id"] != result["Id"] && other["Label"] == result["Label"]);
    match result["Label"].as_str() {
        Some(label) if !is_label_shared => label.to_owned(),
        Some(_) | None => text(&result["Id"]),
    }
}

/// Names a series by its query, its field and its labels, such as `A Value job=shop`.
fn grafana_name(frame: &Value, field: &Value) -> String {
    let labels = field["labels"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(label, value)| format!("{label}={}", text(value)));
    let parts: Vec<_> = [&frame["schema"]["refId"], &field["name"]]
        .into_iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .chain(labels)
        .collect();
    parts.join(" ")
}

/// The positions of the entries of a list, from the first on.
fn positions() -> impl Iterator<Item = Position> {
    (1..).map(Position::Entry)
}

fn to_cells(texts: &[String]) -> Vec<Cell<'_>> {
    positions()
        .zip(texts.iter().map(|text| text.trim()))
        .collect()
}

/// Reads objects such as `{"time": 60, "value": 420}`, or lists such as `[60, 420]`.
fn read_rows(entries: &[&Value]) -> anyhow::Result<Export> {
    let keys: BTreeSet<_> = entries
        .iter()
        .filter_map(|entry| entry.as_object())
        .flat_map(|entry| entry.keys())
        .map(String::as_str)
        .collect();
    let has_times = keys.len() <= MAX_KEYS && keys.iter().any(|key| columns::is_time_name(key));
    let mut rows = Vec::new();
    for (entry, position) in entries.iter().zip(positions()) {
        let cells: Vec<_> = if entry.is_object() && has_times {
            keys.iter().map(|key| &entry[key]).collect()
        } else if entry.is_array() && keys.is_empty() && !items(entry).any(is_nested) {
            items(entry).collect()
        } else {
            bail!(UNKNOWN);
        };
        let record = cells.into_iter().map(text).collect();
        rows.push(Row { position, record });
    }
    let header = (!keys.is_empty()).then(|| Row {
        position: Position::Entry(1),
        record: keys.iter().collect(),
    });
    columns::read(
        header.as_ref(),
        None,
        &rows.iter().collect::<Vec<_>>(),
        USES_POINTS,
    )
}

fn is_nested(value: &Value) -> bool {
    value.is_array() || value.is_object()
}

/// The items of a list. Any other value has none.
fn items(list: &Value) -> std::slice::Iter<'_, Value> {
    list.as_array().map_or(&[][..], Vec::as_slice).iter()
}

fn pairs(list: &Value) -> impl Iterator<Item = (&Value, &Value)> {
    items(list).map(|pair| (&pair[0], &pair[1]))
}

/// A string without its quotes, and anything else as JSON.
fn text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}
