//! Native histograms in scripts.

use metaflow_schema::native_histogram::NativeHistogram;

use crate::memory::Point;

/// Parses the inside of `{{schema:1 count:3 buckets:[1 2] offset:-1}}`.
pub(crate) fn parse(text: &str) -> NativeHistogram {
    let text = format!(" {text} ");
    let list = |key: &str| -> Vec<f64> {
        let Some((_, rest)) = text.split_once(&format!(" {key}:")) else { return vec![] };
        let rest = rest.trim_start();
        let (items, _) =
            rest.strip_prefix('[').map_or_else(|| rest.split_once(' '), |it| it.split_once(']')).unwrap();
        items.split_whitespace().map(|item| item.parse().expect(&text)).collect()
    };
    let number = |key| list(key).first().copied().unwrap_or(0.0);
    let buckets =
        |key, offset| (number(offset) as i32..).zip(list(key)).filter(|(_, it)| *it != 0.0).collect();
    NativeHistogram {
        schema: number("schema") as i32,
        count: number("count"),
        sum: number("sum"),
        zero_threshold: number("z_bucket_w"),
        zero_count: number("z_bucket"),
        positive: buckets("buckets", "offset"),
        negative: buckets("n_buckets", "n_offset"),
        custom_bounds: list("custom_values"),
        is_gauge: text.contains("counter_reset_hint:gauge"),
    }
}

/// Everything that results are compared by.
pub(crate) fn numbers(point: &Point) -> Vec<f64> {
    match point {
        Point::Float(value) => vec![*value],
        Point::Histogram(it) => {
            let head = [
                it.schema.into(),
                it.count,
                it.sum,
                it.zero_threshold,
                it.zero_count,
                it.positive.len() as f64,
            ];
            let buckets =
                it.positive.iter().chain(&it.negative).flat_map(|(index, count)| [f64::from(*index), *count]);
            head.into_iter().chain(buckets).chain(it.custom_bounds.iter().copied()).collect()
        }
    }
}
