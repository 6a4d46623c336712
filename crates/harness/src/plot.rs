//! Bar charts as SVG.

const COLORS: [&str; 7] =
    ["#1f6feb", "#54aeff", "#8b949e", "#c9a227", "#8250df", "#2da44e", "#0a3069"];
const LEFT: usize = 140;
const BAR_WIDTH_MAX: f64 = 480.0;
const ROW: usize = 18;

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
                series[at]
            );
        }
    }
    let size = format!("width='800' height='{}'", 2 * ROW + group_height * groups.len());
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' {size} font-family='sans-serif' \
         font-size='12'>\n<rect {size} fill='white'/>\n{body}</svg>\n"
    )
}
