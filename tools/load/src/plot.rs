//! A terminal bar chart made of block characters.

use std::fmt::Write as _;

const ROWS: usize = 8;
/// The fill levels of one character cell.
const STEPS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// The width of the axis and its labels.
const SCALE: usize = 11;

/// Plots evenly spaced `values` in at most `columns` characters per line, and averages them if they do not fit. Returns
/// `None` if there are fewer than three values or none is positive.
pub(crate) fn bars(values: &[f64], columns: usize) -> Option<String> {
    let plot_width = columns.saturating_sub(SCALE).max(1);
    let max = values.iter().copied().fold(0.0, f64::max);
    if values.len() < 3 || max <= 0.0 {
        return None;
    }
    let each = values.len().div_ceil(plot_width);
    // Widen the bars if there are few values.
    let width = (plot_width / values.len()).clamp(1, 4);
    let heights: Vec<usize> = values
        .chunks(each)
        .map(|group| group.iter().sum::<f64>() / group.len() as f64 / max)
        .map(|share| (share * (ROWS * (STEPS.len() - 1)) as f64).round() as usize)
        .collect();
    let mut text = String::new();
    for row in (0..ROWS).rev() {
        let scale = match row {
            _ if row == ROWS - 1 => format!("{max:.0}"),
            0 => "0".to_owned(),
            _ => String::new(),
        };
        let below = row * (STEPS.len() - 1);
        let line: String = heights
            .iter()
            .map(|height| STEPS[height.saturating_sub(below).min(STEPS.len() - 1)])
            .flat_map(|step| std::iter::repeat_n(step, width))
            .collect();
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{scale:>9} │{}", line.trim_end());
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_heights_are_proportional_to_values() {
        let text = bars(&[100.0, 50.0, 0.0, 25.0], 15).expect("enough values to plot");
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), ROWS);
        assert_eq!((lines[0], lines[7]), ("      100 │█", "        0 │██ █"));
        assert_eq!((lines[4], lines[6]), ("          │██", "          │██ █"));
    }

    #[test]
    fn chart_fits_the_width_for_any_number_of_values() {
        for (count, columns) in [(10, 80), (10, 40), (3_600, 80), (70, 80), (5, 1)] {
            let values: Vec<f64> = (0..count).map(|n| f64::from(n) + 1.0).collect();
            let text = bars(&values, columns).expect("enough values to plot");
            let longest = text.lines().map(|line| line.chars().count()).max();
            assert!(longest <= Some(columns.max(SCALE + 1)), "{count} {columns}\n{text}");
        }
        assert!(bars(&[1.0, 2.0], 80).is_none() && bars(&[0.0; 5], 80).is_none());
    }
}
