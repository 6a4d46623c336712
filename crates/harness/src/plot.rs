//! Bar charts as SVG.

const SERIES: usize = 5;
const COLORS: [&str; SERIES] = ["#1f6feb", "#8b949e", "#c9a227", "#8250df", "#2da44e"];
const LEFT: usize = 140;
const BAR_WIDTH_MAX: f64 = 480.0;
const ROW: usize = 18;

/// Each group has a name and one bar for each series. All bars share one scale.
pub fn bars(title: &str, series: [String; SERIES], groups: &[(String, [f64; SERIES])]) -> String {
    let most = groups.iter().flat_map(|(_, values)| *values).fold(1.0, f64::max);
    let mut body = format!("<text x='10' y='20' font-weight='bold'>{title}</text>\n");
    for (group, (name, values)) in groups.iter().enumerate() {
        let top = 2 * ROW + (SERIES + 1) * ROW * group;
        body += &format!("<text x='10' y='{}'>{name}</text>\n", top + SERIES / 2 * ROW + 12);
        for (at, value) in values.iter().enumerate() {
            let (y, width) = (top + ROW * at, (BAR_WIDTH_MAX * value / most) as usize);
            body += &format!(
                "<rect x='{LEFT}' y='{y}' width='{width}' height='15' fill='{}'/>",
                COLORS[at]
            );
            body += &format!(
                "<text x='{}' y='{}'>{value:.0}: {}</text>\n",
                LEFT + width + 6,
                y + 12,
                series[at]
            );
        }
    }
    let size = format!("width='800' height='{}'", 2 * ROW + (SERIES + 1) * ROW * groups.len());
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' {size} font-family='sans-serif' \
         font-size='12'>\n<rect {size} fill='white'/>\n{body}</svg>\n"
    )
}
