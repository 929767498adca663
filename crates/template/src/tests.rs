//! Tests of the language. The dialects have their own.

use super::*;

impl Scope for Value {
    fn field(&self, name: &str) -> Result<Value, String> {
        Value::field(self, name)
    }

    fn all(&self) -> Value {
        self.clone()
    }

    fn call(&self, _: &str, arguments: &[Value]) -> Result<Value, String> {
        Ok(Value::List(arguments.into()))
    }
}

fn expand(text: &str) -> Result<String, String> {
    let template = Template::parse(text, Dialect { functions: &[(0, 9, "list")], variables: &[] })?;
    let labels = Value::labels([("a", "x"), ("b", "2")]);
    SearchGuard::run(|| Ok(()), |guard| template.render(&labels, guard)).unwrap()
}

#[test]
fn templates_mean_what_they_do_in_go() {
    for (text, expected) in [
        ("{{ . }} {{- /* }} */ -}} {{ .none }}{{ index . `a` }}", "map[a:x b:2]x"),
        ("{{ with .none }}1{{ else with .a }}{{ . }}{{ $.b }}{{ end }}", "x2"),
        ("{{ $v := 1 }}{{ if .a }}{{ $v = 2 }}{{ $v := 3 }}{{ $v }}{{ end }}{{ $v }}", "32"),
        (
            "{{ range $k, $v := . }}{{ $k }}={{ $v }},{{ end }}{{ range list }}{{ else }}-{{ end }}",
            "a=x,b=2,-",
        ),
        ("{{range 9}}{{if eq . 1}}{{continue}}{{else if gt . 2}}{{break}}{{end}}{{.}}{{end}}", "02"),
        ("{{ define `t` }}<{{ . }}>{{ end }}{{ template `t` .a }}", "<x>"),
        ("{{ or .a (div 1 0) }} {{ print 1 2 `a` 3 }} {{ slice `hello` 1 3 }}", "x 1 2a3 el"),
        ("{{ 1234567.0 }} {{ 100000.0 }} {{ 1e-5 }} {{ .5 }} {{ 0x10 }}", "1.234567e+06 100000 1e-05 0.5 16"),
        (
            "{{ printf `%+06.1f|%-3d|%.2e|%.3g|%x|%.f` 2.26 7 1234.0 1234.0 255 2.7 }}",
            "+002.3|7  |1.23e+03|1.23e+03|ff|3",
        ),
        ("{{ printf `%d %s` 1.5 }} {{ printf `%[2]s%[1]q` .a .b }}", "%!d(float64=1.5) %!s(MISSING) 2\"x\""),
        (r#"{{ range (fromJson `{"l":[{"n":1},{}]}`).l }}{{ .n }} {{ end }}"#, "1 <no value> "),
        (
            "{{ `a b&=` | urlencode }} {{ `a+b%26=&` | urldecode }} {{ .a | b64enc | b64dec }}",
            "a+b%26%3D a b&=& x",
        ),
        ("{{ reReplaceAll (print .a `+`) `-` `axxb` }} {{ Replace `aaa` `a` `b` 2 }}", "a-b bba"),
        (
            "{{ unixToTime `1700000000120` | date `Mon Jan _2 3:04:05.999PM Z07:00` }}",
            "Tue Nov 14 10:13:20.12PM Z",
        ),
        (
            "{{ toDate `2006-01-02T15:04:05Z07:00` `2023-11-14T22:13:20.5Z` | unixEpochMillis }}",
            "1700000000500",
        ),
        ("{{ toDateInZone `2006-01-02` `Asia/Tokyo` `2021-11-02` }}", "2021-11-02 00:00:00 +0900 JST"),
        ("{{ (unixToTime `1700003661`).Sub (unixToTime `1700000000`) }}", "1h1m1s"),
    ] {
        assert_eq!(expand(text).as_deref(), Ok(expected), "{text}");
    }
}

#[test]
fn mistakes_and_endless_work_are_errors() {
    for (text, expected) in [
        ("{{ if 1 }}{{ $v := 1 }}{{ end }}{{ $v }}", "$v is not defined"),
        ("{{ range . }}", "range without end"),
        ("{{ break }}", "outside of range"),
        ("{{ .a", "expected }}"),
        ("{{ .a.b }}", "cannot evaluate b of a string"),
        ("{{ range 99999999999 }}{{ end }}", "too many steps"),
        ("{{ define `t` }}{{ template `t` }}{{ end }}{{ template `t` }}", "levels"),
        ("{{ $v := .a }}{{ range 99 }}{{ $v = print $v $v }}{{ end }}", "exceeds 512 KiB"),
        ("{{ $v := .a }}{{ range 99 }}{{ $v = list $v $v }}{{ end }}", "too many steps"),
        ("{{ $v := .a }}{{ range 99999 }}{{ $v = list $v }}{{ end }}", "too many steps"),
    ] {
        let error = expand(text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn every_function_takes_any_arguments_that_its_signature_allows() {
    for (count_min, count_max, names) in functions::SIGNATURES {
        for (name, count) in names.split(' ').flat_map(|it| [(it, *count_min), (it, 4.min(*count_max))]) {
            for argument in [" `é%`", " -9223372036854775808", " 1e300", " .", " nil"] {
                let result = expand(&format!("{{{{ {name}{} }}}}", argument.repeat(count)));
                assert!(!result.is_err_and(|error| error.starts_with("invalid template")), "{name}");
            }
        }
    }
}
