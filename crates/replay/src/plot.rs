//! Draws replays as an SVG: the load and the replicas, and below them a strip with the missing capacity.
//!
//! An *interval* is the time from one scaling decision to the next. A *column* is one pixel of the time axis.

use jiff::Timestamp;

use super::table::duration;
use super::time_axis;
use crate::simulation::{Interval, Score};

/// A replay to draw.
pub(super) struct Panel {
    pub(super) name: String,
    pub(super) intervals: Vec<Interval>,
    pub(super) score: Score,
}

// The sizes of the drawing's parts, in pixels. `LEFT` and `RIGHT` are margins, and the values after
// them are heights. Each replay has a panel, which is a chart with a strip below it.
const WIDTH: u16 = 1200;
const LEFT: u16 = 64;
const RIGHT: u16 = 40;
const HEADER: u16 = 92;
const PANEL_TITLE: u16 = 34;
const CHART: u16 = 190;
const STRIP_GAP: u16 = 18;
const STRIP: u16 = 48;
const PANEL: u16 = CHART + STRIP_GAP + STRIP + 12;
const FOOTER: u16 = 52;
/// The width of the drawing area. Each pixel is a column.
const COLUMNS: u16 = WIDTH - LEFT - RIGHT;

const STYLE: &str = "text{font-family:'Inter','Segoe UI','Helvetica Neue',Arial,'DejaVu Sans',sans-serif;\
font-size:13px;fill:#4b5563}\
.title{font-size:20px;font-weight:600;fill:#111827}.name{font-size:15px;font-weight:600;fill:#111827}\
.grid{stroke:#e5e7eb}.load{fill:#cbd5e1;fill-opacity:.8}.missing{fill:#dc2626}.strip{fill:#fef2f2}\
.ready{fill:none;stroke:#1d4ed8;stroke-width:1.3}.desired{fill:none;stroke:#0f766e;stroke-dasharray:3 3}";

/// Draws one panel below the other. All have the same axes. `load` names the metrics in the legend, and `start` is the
/// date of the first value.
pub(super) fn draw(title: &str, load: &str, start: Option<Timestamp>, panels: &[Panel]) -> String {
    let hours = panels
        .iter()
        .map(|panel| panel.score.hours)
        .fold(0.0, f64::max);
    let seconds = hours * 3600.0;
    let intervals = panels.iter().flat_map(|panel| &panel.intervals);
    let most_missing = intervals.clone().map(missing).fold(1.0, f64::max).ceil();
    let most = intervals
        .map(|interval| interval.needed.max(f64::from(interval.replicas)))
        .fold(1.0, f64::max);
    let (ticks, caption) = time_axis::ticks(start, seconds);
    let scale = Scale {
        seconds: seconds.max(1.0),
        ticks,
        most_missing,
        most: (most * 1.05).ceil(),
    };
    let height = panels
        .iter()
        .fold(HEADER + FOOTER, |height, _| height + PANEL_TITLE + PANEL);
    let markup = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" \
         height=\"{height}\">\n<style>{STYLE}</style>\n<rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n"
    );
    let mut svg = Svg { markup };
    svg.text(LEFT, 36, "class=\"title\"", title);
    legend(&mut svg, load);
    let mut top = HEADER;
    for panel in panels {
        draw_panel(&mut svg, panel, top + PANEL_TITLE, &scale);
        top += PANEL_TITLE + PANEL;
    }
    for (seconds, label) in &scale.ticks {
        svg.text(scale.x(*seconds), top + 8, "text-anchor=\"middle\"", label);
    }
    let middle = LEFT + COLUMNS / 2;
    svg.text(middle, top + 32, "text-anchor=\"middle\"", &caption);
    svg.markup.push_str("</svg>\n");
    svg.markup
}

/// The axes.
struct Scale {
    seconds: f64,
    /// Seconds since the start, and their labels.
    ticks: Vec<(f64, String)>,
    /// The replicas at the top of a chart.
    most: f64,
    /// The missing replicas that fill a strip.
    most_missing: f64,
}

/// The replicas that the load needed beyond those that were ready.
fn missing(interval: &Interval) -> f64 {
    (interval.needed - f64::from(interval.ready)).max(0.0)
}

impl Scale {
    fn x(&self, seconds: f64) -> f64 {
        f64::from(LEFT) + seconds / self.seconds * f64::from(COLUMNS)
    }

    fn y(&self, replicas: f64, bottom: u16) -> f64 {
        f64::from(bottom) - replicas / self.most * f64::from(CHART)
    }
}

/// An SVG that is being written.
struct Svg {
    markup: String,
}

impl Svg {
    fn add(&mut self, element: std::fmt::Arguments<'_>) {
        self.markup.push_str(&element.to_string());
        self.markup.push('\n');
    }

    fn text(&mut self, x: impl Into<f64>, y: u16, attributes: &str, text: &str) {
        // XML cannot hold these characters, not even as references.
        let is_invalid = |c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}');
        let text = text
            .replace(is_invalid, " ")
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;");
        let x = x.into();
        self.add(format_args!(
            "<text x=\"{x:.1}\" y=\"{y}\" {attributes}>{text}</text>"
        ));
    }

    /// The title of an axis.
    fn vertical_text(&mut self, y: u16, text: &'static str) {
        self.add(format_args!(
            "<text transform=\"translate(18 {y}) rotate(-90)\" text-anchor=\"middle\">{text}</text>"
        ));
    }

    fn line(&mut self, (x1, y1): (f64, f64), (x2, y2): (f64, f64), class: &str) {
        self.add(format_args!(
            "<path class=\"{class}\" d=\"M{x1:.1} {y1:.1}L{x2:.1} {y2:.1}\"/>"
        ));
    }
}

fn legend(svg: &mut Svg, load: &str) {
    let load = format!("Replicas that the load needs ({load})");
    let entries = [
        ("ready", "Ready replicas"),
        ("desired", "Desired replicas"),
        ("missing", "Missing replicas"),
        // The last one, because it may be long.
        ("load", load.as_str()),
    ];
    // Each entry is a sample of 22 pixels and a label, whose characters are about 6.6 pixels wide.
    let mut x = f64::from(LEFT);
    for (class, label) in entries {
        match class {
            "load" | "missing" => svg.add(format_args!(
                "<rect class=\"{class}\" x=\"{x:.1}\" y=\"56\" width=\"22\" height=\"12\"/>"
            )),
            _ => svg.line((x, 62.0), (x + 22.0, 62.0), class),
        }
        svg.text(x + 29.0, 67, "", label);
        let characters = u16::try_from(label.chars().count()).unwrap_or(u16::MAX);
        x += 56.0 + f64::from(characters) * 6.6;
    }
}

fn draw_panel(svg: &mut Svg, panel: &Panel, top: u16, scale: &Scale) {
    let bottom = top + CHART;
    let score = &panel.score;
    svg.text(LEFT, top - 10, "class=\"name\"", &panel.name);
    let summary = format!(
        "missing {:.2} replica hours, in {} · cost {:.0} replica hours",
        score.missing_replica_hours,
        duration(score.seconds_short),
        score.replica_hours
    );
    let end = WIDTH - RIGHT;
    svg.text(end, top - 10, "text-anchor=\"end\"", &summary);

    // The grid, with about five labelled lines for the replicas.
    let step = nice_step(scale.most / 5.0);
    let mut replicas = 0.0;
    while replicas <= scale.most {
        let y = scale.y(replicas, bottom);
        svg.line((f64::from(LEFT), y), (f64::from(end), y), "grid");
        svg.add(format_args!(
            "<text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{replicas:.0}</text>",
            LEFT - 8,
            y + 4.5
        ));
        replicas += step;
    }
    svg.vertical_text(top + CHART / 2, "replicas");
    for (seconds, _) in &scale.ticks {
        let x = scale.x(*seconds);
        svg.line((x, f64::from(top)), (x, f64::from(bottom)), "grid");
    }

    let columns = columns(&panel.intervals, scale);
    draw_strip(svg, &columns, bottom + STRIP_GAP, scale);
    // The load as a filled area, and the desired and the ready replicas as lines.
    let line = |value: fn(&Interval) -> f64| {
        let points = columns
            .iter()
            .map(|(x, interval)| (*x, scale.y(value(interval), bottom)));
        step_line(points)
    };
    let needed = line(|interval| interval.needed);
    svg.add(format_args!(
        "<path class=\"load\" d=\"M{LEFT} {bottom}L{needed}H{end}V{bottom}Z\"/>"
    ));
    for (class, line) in [
        ("desired", line(|interval| f64::from(interval.replicas))),
        ("ready", line(|interval| f64::from(interval.ready))),
    ] {
        svg.add(format_args!(
            "<path class=\"{class}\" d=\"M{line}H{end}\"/>"
        ));
    }
}

/// Draws the missing replicas. They have a scale of their own, because they are few beside those
/// that are ready.
fn draw_strip(svg: &mut Svg, columns: &[(u16, &Interval)], top: u16, scale: &Scale) {
    let bottom = top + STRIP;
    svg.add(format_args!(
        "<rect class=\"strip\" x=\"{LEFT}\" y=\"{top}\" width=\"{COLUMNS}\" height=\"{STRIP}\"/>"
    ));
    let most = format!("{:.0}", scale.most_missing);
    svg.text(LEFT - 8, top + 9, "text-anchor=\"end\"", &most);
    svg.text(LEFT - 8, bottom, "text-anchor=\"end\"", "0");
    svg.vertical_text(top + STRIP / 2, "missing");
    let bar = |x: u16, interval: &Interval| {
        let height = (missing(interval) / scale.most_missing * f64::from(STRIP)).max(1.0);
        format!("M{x} {bottom}v-{height:.1}h1V{bottom}Z")
    };
    let bars: String = columns
        .iter()
        .filter(|(_, interval)| missing(interval) > 0.0)
        .map(|(x, interval)| bar(*x, interval))
        .collect();
    svg.add(format_args!("<path class=\"missing\" d=\"{bars}\"/>"));
}

/// The x coordinate of each column, with the interval that it shows. Of several intervals that begin in a column, that is the
/// one with the least spare capacity. A column in which none begins repeats the previous column.
fn columns<'a>(intervals: &'a [Interval], scale: &Scale) -> Vec<(u16, &'a Interval)> {
    let spare = |interval: &Interval| f64::from(interval.ready) - interval.needed;
    let mut columns: Vec<(u16, &Interval)> = Vec::new();
    let mut rest = intervals;
    for column in LEFT..LEFT + COLUMNS {
        let is_inside =
            |interval: &Interval| scale.x(interval.start.as_secs_f64()) < f64::from(column) + 1.0;
        let (inside, later) = rest.split_at(rest.partition_point(is_inside));
        rest = later;
        let tightest = inside.iter().min_by(|a, b| spare(a).total_cmp(&spare(b)));
        let shown = tightest.or_else(|| columns.last().map(|(_, interval)| *interval));
        columns.extend(shown.map(|interval| (column, interval)));
    }
    columns
}

/// Writes the points as an SVG path that stays horizontal until the next value.
fn step_line(points: impl Iterator<Item = (u16, f64)>) -> String {
    let mut line = String::new();
    let mut last = None;
    for (x, y) in points {
        let y = format!("{y:.1}");
        match &last {
            None => line = format!("{x} {y}"),
            Some(last) if *last == y => {},
            Some(_) => line.extend(["H", &x.to_string(), "V", &y]),
        }
        last = Some(y);
    }
    line
}

/// The smallest of 1, 2 and 5 times a power of ten that is not below `least`, and at least 1.
fn nice_step(least: f64) -> f64 {
    let power = 10_f64.powf(least.max(1.0).log10().floor());
    [1.0, 2.0, 5.0]
        .map(|factor| factor * power)
        .into_iter()
        .find(|step| *step >= least)
        .unwrap_or(10.0 * power)
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn a_column_shows_its_tightest_moment() {
        let interval = |second, needed, ready| Interval {
            start: SignedDuration::from_secs(second),
            needed,
            replicas: 10,
            ready,
        };
        let intervals = [
            interval(0, 2.0, 4),
            interval(1, 6.0, 4),
            interval(2, 3.0, 4),
            interval(5000, 1.0, 4),
        ];
        let scale = Scale {
            seconds: 10_000.0,
            ticks: Vec::new(),
            most: 10.0,
            most_missing: 2.0,
        };
        let columns = columns(&intervals, &scale);
        assert_eq!(columns.len(), usize::from(COLUMNS));
        let shown: Vec<_> = columns.iter().map(|(_, interval)| **interval).collect();
        assert_eq!(shown[0], intervals[1]);
        assert_eq!(shown[100], intervals[1]);
        assert_eq!(shown[usize::from(COLUMNS) - 1], intervals[3]);

        // Two replicas are missing in the first half, which fills the strip there.
        let mut svg = Svg {
            markup: String::new(),
        };
        draw_strip(&mut svg, &columns, 0, &scale);
        let bars = svg.markup.matches(&format!("v-{STRIP}.0h1")).count();
        assert_eq!(bars, usize::from(COLUMNS / 2));
    }

    #[test]
    fn steps_of_the_axes_are_round() {
        for (least, step) in [
            (0.3, 1.0),
            (1.5, 2.0),
            (3.0, 5.0),
            (6.0, 10.0),
            (45.0, 50.0),
        ] {
            assert!((nice_step(least) - step).abs() < 1e-9, "{least}");
        }
    }

    #[test]
    fn names_are_escaped() {
        let panel = Panel {
            name: "<a & b>".to_owned(),
            intervals: Vec::new(),
            score: Score::default(),
        };
        let svg = draw("</text><script>", "a\u{1b}b", None, &[panel]);
        assert!(!svg.contains("<script"), "{svg}");
        assert!(svg.contains("(a b)"), "{svg}");
        assert!(svg.contains("&lt;a &amp; b&gt;"), "{svg}");
    }
}
