//! Fuzzes rule files, and the templates in their labels and annotations. Nothing may panic.

#![no_main]

use metaflow_alerts::{results::sample, rules, template};

libfuzzer_sys::fuzz_target!(|text: &str| {
    if let Ok(parsed) = template::parse(text) {
        let series = sample([("service", text)], 1.0);
        let run = |_: &str| Ok(vec![series.clone()]);
        let environment = template::Environment::new("", 0, &run);
        for value in [0.0, -1e-9, 1e300, f64::NAN] {
            let text = environment.alert(&series.labels, value).expand(&parsed).unwrap_or_default();
            assert!(text.len() <= template::TEXT_BYTES_MAX);
        }
    }
    if let Ok(file) = rules::parse(text, "", 1_700_000_000) {
        assert!(file.groups.iter().flat_map(|group| &group.rules).all(|rule| rule.interval_seconds > 0));
    }
});
