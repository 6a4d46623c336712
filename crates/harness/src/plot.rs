//! Bar charts and line charts as SVG.

const COLORS: [&str; 7] =
    ["#1f6feb", "#54aeff", "#8b949e", "#c9a227", "#8250df", "#2da44e", "#0a3069"];
const LEFT: usize = 140;
const BAR_WIDTH_MAX: f64 = 480.0;
const ROW: usize = 18;
const CHART_LEFT: usize = 70;
const CHART_WIDTH: usize = 700;
const CHART_HEIGHT: usize = 160;
const TIME_LABELS: usize = 9;

pub struct Line {
    pub name: String,
    /// One for each second.
    pub values: Vec<f64>,
    /// Drawn as a dashed line.
    pub reference: f64,
}

/// Each group has a name and one bar for each series. All bars share one scale.
pub fn bars(title: &str, series: &[String], groups: &[(String, Vec<f64>)]) -> String {
    let group_height = (series.len() + 1) * ROW;
    let most = groups.iter().flat_map(|(_, values)| values).copied().fold(1.0, f64::max);
    let mut body = format!("<text x='10' y='20' font-weight='bold'>{title}</text>\n");
    for (group, (name, values)) in groups.iter().enumerate() {
        let top = 2 * ROW + group_height * group;
        body += &format!("<text x='10' y='{}'>{name}</text>\n", top + series.len() / 2 * ROW + 12);
        for (at, value) in values.iter().enumerate() {
            let (y, width) = (top + ROW * at, (BAR_WIDTH_MAX * value / most) as usize);
            body += &format!(
                "<rect x='{LEFT}' y='{y}' width='{width}' height='15' fill='{}'/>",
                COLORS[at % COLORS.len()]
            );
            body += &format!(
                "<text x='{}' y='{}'>{value:.0}: {}</text>\n",
                LEFT + width + 6,
                y + 12,
                escape(&series[at])
            );
        }
    }
    document(2 * ROW + group_height * groups.len(), &body)
}

/// Each chart has a title and its own scale, which starts at zero.
pub fn lines(charts: &[(String, Vec<Line>)]) -> String {
    let mut body = String::new();
    let mut top = 0;
    for (title, lines) in charts {
        body += &format!("<g transform='translate({CHART_LEFT} {})'>\n", top + 2 * ROW);
        body += &format!("<text y='-16' font-weight='bold'>{}</text>\n", escape(title));
        body += &chart(lines);
        body += "</g>\n";
        top += CHART_HEIGHT + (4 + lines.len()) * ROW;
    }
    document(top, &body)
}

fn chart(lines: &[Line]) -> String {
    let values = lines.iter().flat_map(|line| line.values.iter().chain([&line.reference]));
    let most = values.copied().fold(1.0, f64::max);
    let unit = 10f64.powf(most.log10().floor()) / 2.0;
    let most = (most / unit).ceil() * unit;
    let seconds = lines.iter().map(|line| line.values.len()).fold(1, usize::max);
    let x = |second: usize| CHART_WIDTH * second / seconds;
    let y = |value: f64| (CHART_HEIGHT as f64 * (1.0 - value / most)).round();
    let level = |value, style: &str| format!("<path d='M0 {}h{CHART_WIDTH}' {style}/>\n", y(value));

    let mut body = String::new();
    for value in [0.0, most / 2.0, most] {
        body += &level(value, "stroke='#d0d7de'");
        body += &format!("<text x='-6' y='{}' text-anchor='end'>{value}</text>\n", y(value) + 4.0);
    }
    for second in (0..=seconds).step_by(seconds.div_ceil(TIME_LABELS)) {
        let place = format!("x='{}' y='{}'", x(second), CHART_HEIGHT + ROW);
        body += &format!("<text {place} text-anchor='middle'>{second} s</text>\n");
    }
    for (at, line) in lines.iter().enumerate() {
        // Neighbors in the list are too similar for thin lines.
        let color = COLORS[3 * at % COLORS.len()];
        let point = |(second, value): (usize, &f64)| format!("{},{}", x(second + 1), y(*value));
        let points = line.values.iter().enumerate().map(point).collect::<Vec<_>>().join(" ");
        body += &format!("<polyline points='{points}' fill='none' stroke='{color}'/>\n");
        body += &level(line.reference, &format!("stroke='{color}' stroke-dasharray='4'"));
        let row = CHART_HEIGHT + (2 + at) * ROW;
        body += &format!("<text y='{row}' fill='{color}'>{}</text>\n", escape(&line.name));
    }
    body
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

fn document(height: usize, body: &str) -> String {
    let size = format!("width='800' height='{height}'");
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' {size} font-family='sans-serif' \
         font-size='12'>\n<rect {size} fill='white'/>\n{body}</svg>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_a_point_for_each_second_and_its_name_stays_text() {
        let line = Line { name: "<a>".to_owned(), values: vec![50.0, 0.0], reference: 100.0 };
        let svg = lines(&[("puts".to_owned(), vec![line])]);
        assert!(svg.contains("points='350,80 700,160'"), "{svg}");
        assert!(svg.contains(">&lt;a&gt;<"), "{svg}");
    }
}
