//! Lines over logarithmic axes, as SVG: rows per second by the keys of a call.

use std::fmt::Write as _;

/// One peer's line: (keys of a call, rows per second), ascending.
#[derive(Debug, Clone)]
pub struct Series {
    /// The peer's name.
    pub name: String,
    /// The points of the line.
    pub points: Vec<(f64, f64)>,
}

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 480.0;
/// Margins: axis labels on the left and below, series names on the right, the title above.
const LEFT: f64 = 70.0;
const BELOW: f64 = 50.0;
const RIGHT: f64 = 170.0;
const ABOVE: f64 = 40.0;
/// A palette that is distinguishable with red-green colour blindness.
const COLOURS: [&str; 8] = [
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#555555", "#b8a800",
];

/// The position of a value on a logarithmic axis, from 0 to 1.
fn place(value: f64, [low, high]: [f64; 2]) -> f64 {
    (value / low).ln() / (high / low).ln()
}

/// The ends of an axis: whole powers of `base` around all values.
fn ends(values: impl Iterator<Item = f64> + Clone, base: f64) -> [f64; 2] {
    let low = values.clone().fold(f64::INFINITY, f64::min);
    let high = values.fold(0.0, f64::max);
    // Round, because a logarithm may fall just short of a whole number.
    let power = |value: f64| (value.log(base) * 1e6).round() / 1e6;
    let low = base.powf(power(low).floor());
    [low, base.powf(power(high).ceil()).max(low * base)]
}

/// Renders the plot as SVG. The layout does not depend on the viewer's fonts.
#[must_use]
pub fn svg(title: &str, series: &[Series]) -> String {
    let points = || series.iter().flat_map(|s| s.points.iter().copied());
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
         font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"white\"/>\n\
         <text x=\"{LEFT}\" y=\"24\" font-size=\"15\">{title}</text>\n"
    );
    if points().next().is_none() {
        return svg + "</svg>\n";
    }
    let across = ends(points().map(|p| p.0), 4.0);
    let up = ends(points().map(|p| p.1), 10.0);
    let x = |value| LEFT + place(value, across) * (WIDTH - LEFT - RIGHT);
    let y = |value| HEIGHT - BELOW - place(value, up) * (HEIGHT - ABOVE - BELOW);
    let mut line = |text: String| {
        svg.push_str(&text);
        svg.push('\n');
    };
    let grid = |x1: f64, y1: f64, x2: f64, y2: f64| {
        format!("<path d=\"M{x1:.1} {y1:.1}L{x2:.1} {y2:.1}\" stroke=\"#dddddd\"/>")
    };
    let steps = |[low, high]: [f64; 2], base: f64| {
        std::iter::successors(Some(low), move |v| Some(v * base))
            .take_while(move |v| *v <= high * 1.001)
    };
    for value in steps(across, 4.0) {
        line(grid(x(value), y(up[0]), x(value), y(up[1])));
        let (x, y) = (x(value), HEIGHT - BELOW + 18.0);
        line(format!(
            "<text x=\"{x:.1}\" y=\"{y}\" text-anchor=\"middle\">{value:.0}</text>"
        ));
    }
    for value in steps(up, 10.0) {
        line(grid(x(across[0]), y(value), x(across[1]), y(value)));
        let (x, y) = (LEFT - 8.0, y(value) + 4.0);
        line(format!(
            "<text x=\"{x}\" y=\"{y:.1}\" text-anchor=\"end\">{}</text>",
            short(value)
        ));
    }
    let below = HEIGHT - 12.0;
    line(format!(
        "<text x=\"{LEFT}\" y=\"{below}\">keys per call; vertical axis: rows per second</text>"
    ));
    for (at, one) in series.iter().enumerate() {
        let colour = COLOURS[at % COLOURS.len()];
        let mut path = String::new();
        for (to, (batch, rate)) in one.points.iter().enumerate() {
            let to = if to == 0 { 'M' } else { 'L' };
            write!(path, "{to}{:.1} {:.1}", x(*batch), y(*rate)).expect("a String takes writes");
        }
        line(format!(
            "<path d=\"{path}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>"
        ));
        let (x, y) = (WIDTH - RIGHT + 16.0, ABOVE + 14.0 + 20.0 * at as f64);
        line(format!(
            "<text x=\"{x}\" y=\"{y}\" fill=\"{colour}\">{}</text>",
            one.name
        ));
    }
    svg + "</svg>\n"
}

/// Formats an axis label, such as `10 k` or `1 M`.
fn short(value: f64) -> String {
    let (scale, word) = match value {
        v if v >= 1e9 => (1e9, " G"),
        v if v >= 1e6 => (1e6, " M"),
        v if v >= 1e3 => (1e3, " k"),
        _ => (1.0, ""),
    };
    format!("{:.0}{word}", value / scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_stand_where_their_values_are() {
        let one = Series {
            name: "one".into(),
            points: vec![(1.0, 1e3), (16.0, 1e5)],
        };
        let drawn = svg("rows", &[one]);
        // From the lower left corner to the upper right one.
        assert!(drawn.contains("M70.0 430.0L690.0 40.0\" fill"), "{drawn}");
        assert!(
            drawn.contains(">10 k<") && drawn.contains(">one<"),
            "{drawn}"
        );
        assert!(svg("none", &[]).ends_with("</svg>\n"));
    }
}
