//! Fuzzes rule files, and the templates in their labels and annotations. Nothing may panic.

#![no_main]

use metaflow_alerts::{Labels, rules, template};

libfuzzer_sys::fuzz_target!(|text: &str| {
    let labels = Labels::from([("service".to_owned(), text.to_owned())]);
    for value in [0.0, -1e-9, 1e300, f64::NAN] {
        assert!(template::expand(text, &labels, value).len() <= 2_048);
    }
    if let Ok(file) = rules::parse(text, 1_700_000_000) {
        assert!(file.groups.iter().flat_map(|group| &group.rules).all(|rule| rule.interval_seconds > 0));
    }
});
