//! Hostile input must not cause a panic or stack overflow, or inject tokens into the generated SQL.

use std::{collections::HashSet, sync::LazyLock};

use metaflow_query::{Compiled, Request, Statement, Value, compile};
use metaflow_schema::TABLES;
use proptest::prelude::*;

const REQUEST: Request<'static> =
    Request { database: None, now_seconds: 1_700_000_000, timezone: None, is_distributed: false };

/// Real statements used as mutation seeds.
const SEEDS: &[&str] = &[
    "SELECT auto_service_1, Sum(request) AS requests, Avg(rrt) FROM application WHERE time > now() - 300 \
     GROUP BY auto_service_1 ORDER BY requests DESC",
    "select Sum(byte)/Time_interval as sum_byte, time(time, 120) as time_120 from l4_flow_log group by \
     time_120 having Sum(byte)>=0 limit 10 offset 20",
    "select ((Max(byte_tx))+Avg(rtt ))/(1-Avg(rtt )) as avg_rtt from l4_flow_log limit 1;",
    "select Sum(byte) as `流量总量`, region_0 as `区域` from l4_flow_log where 1=1 group by `区域` order by `流量总量` \
     desc",
    "select byte from l4_flow_log where ip>=('1.1.1.1/24','2.2.2.2') and ip<='::/24'",
    "select TopK(ip_0, pod_0, 10), Uniq(pod) from l7_flow_log where pod in ('a', 'b') or host_1 like '*x' \
     and not exist(vpc_0)",
    "SELECT AAvg(`error_ratio`) AS `AAvg(error_ratio)`, auto_service_id from l7_flow_log group by \
     auto_service_id slimit 5 limit 1",
    "select distinct \"pod_1\" p, countIf(response_code >= 500) / count(*), round(avg(rrt), 2), max(time) \
     from l7_flow_log where start_time > now() - interval 5 minute and time < '2026-01-02 03:04' \
     and rrt / 2 > 1 group by 1 having p ilike 'a\\_%' or count() in (1, 2) order by 2 desc",
    "SHOW tag host values from vtap_flow_port where host regexp 'a\\'b' limit 3, 4",
    "select Percentile(rrt, 0.9), Histogram(Sum(request), 10), Apdex(rrt, 1000) from `application_map.1s` \
     where Enum(tap_side) = \"c\"",
    "WITH 5 AS n, zzslow AS (SELECT * FROM file_event WHERE duration > n) SELECT zzslow.host, count() \
     FROM zzslow LEFT JOIN process_event zze ON zze.pid = zzslow.pid AND zze.signal = 9 GROUP BY 1 \
     LIMIT 2 BY 1 LIMIT 9",
    "SELECT toDate(time) zzd, sum(count()) OVER (ORDER BY zzd ROWS 2 PRECEDING), CASE WHEN max(bytes) > 1 \
     THEN 'a' END FROM file_event WHERE lower(pod) IN (SELECT 'x') GROUP BY zzd \
     ORDER BY zzd WITH FILL STEP 1",
    "SELECT arrayMap(zzx -> zzx + 1, [1])[1], CAST(1 AS String) UNION ALL \
     SELECT quantileIf(0.5)(zza, zza > 1), extract('a', 'b') FROM (SELECT 1 AS zza) zzt \
     WHERE EXISTS (SELECT 1) ORDER BY 1 NULLS FIRST",
];

/// Fragments that are likely to break something.
const FRAGMENTS: &[&str] = &[
    "'",
    "\"",
    "`",
    "\\",
    "(",
    ")",
    ",",
    ";",
    "--",
    "/*",
    "*/",
    "/*!",
    "\0",
    "?",
    "{x:String}",
    "$1",
    "@",
    "::",
    "[",
    "]",
    "0x",
    "1e999",
    "99999999999999999999999999999999999999999",
    " SETTINGS ",
    " FORMAT ",
    " INTO OUTFILE ",
    " UNION ALL SELECT ",
    " zzuser ",
    "`zz'user`",
    "'zz\\'user'",
    "file('x')",
    "url('x')",
    "system.tables",
    "NULL",
    " AS ",
    " OVER () ",
    "\u{202e}",
    "\u{0}",
    "é",
    "日",
    " IS NULL ",
    " COLLATE x ",
    " AT TIME ZONE 'x' ",
    " BETWEEN ",
    " NOT ",
    " - ",
    " * ",
    " FROM ",
    " WHERE ",
    " LIMIT ",
    "CASE",
    "now()",
    " INTERVAL 1 DAY ",
    " DISTINCT ",
    "today()",
    "'2026-01-02'",
    "sumIf(",
    ")(",
    " WITH ",
    " JOIN ",
    "(SELECT ",
    " IN ",
    " -> ",
    " SLIMIT 1 ",
    " BY ",
    ".1s",
];

fn compiled(text: &str) -> Option<String> {
    match compile(text, &REQUEST) {
        Ok(Compiled::Select(Statement { sql, .. })) => Some(sql),
        Ok(Compiled::Catalog { .. }) | Err(_) => None,
    }
}

/// The SQL with the contents of string literals removed.
fn without_literals(sql: &str) -> String {
    let (mut out, mut letters, mut inside) = (String::new(), sql.chars(), false);
    while let Some(letter) = letters.next() {
        match (inside, letter) {
            (true, '\\') => {
                letters.next().expect("a backslash escapes a letter");
            }
            (_, '\'') => {
                inside = !inside;
                out.push('\'');
            }
            (true, _) => {}
            (false, letter) => out.push(letter),
        }
    }
    assert!(!inside, "a literal does not end: {sql}");
    out
}

/// Every word allowed in generated SQL: the catalog's tables and columns, and the renderer's keywords and
/// functions.
static VOCABULARY: LazyLock<HashSet<String>> = LazyLock::new(|| {
    const WORDS: &str = "SELECT DISTINCT FROM WHERE GROUP BY HAVING ORDER DESC LIMIT OFFSET AS IN AND OR NOT \
         LIKE NULL WITH FILL TO STEP RIGHT ANY JOIN UNION ON g n0 n1 n2 n3 n d q x flow_tag dictionary kind \
         id name toUInt8 toUInt64 toUnixTimestamp toUnixTimestamp64Micro toDateTime toDateTime64 toIPv6 \
         toString toInt64 greatest intDiv nullIf if multiIf transform dictGet startsWith substring \
         isIPv4String like ilike match round floor ceil abs isNotNull tuple tupleElement arrayMap \
         arrayFilter arrayReduce arrayElement arrayStringConcat negate toNullable sum count countIf max min \
         any anyIf uniqIf uniqExactIf topKIf sumMappedArrays sumIf sumMappedArraysIf maxOrNullIf minOrNullIf \
         avgOrNullIf stddevPopOrNullIf argMaxOrNullIf quantileExactOrNullIf quantileTDigestWeightedOrNullIf \
         histogramIf quantilesExactWeightedArray isNull least arraySum splitByChar toUInt64OrZero exp2 log2 \
         ids shown attributes ALL OVER PARTITION arrayJoin ARRAY minute groupArray groupArrayIf \
         arrayDistinct cityHash64 minIf maxIf empty bitTest bitShiftLeft groupBitOrIf uniqUpToIf arraySort \
         groupBitOr bitAnd range intHash32 CAST toUInt32 x9e3779b97f4a7c15 xc2b2ae3d27d4eb4f link sides \
         sampled relayed continued clients seen chosen link_sides link_relayed link_continued is_merged \
         first toStartOfMinute toStartOfHour topKWeighted BETWEEN CURRENT FOLLOWING PRECEDING RANGE \
         ROW UNBOUNDED dense_rank peak place \
         LEFT INNER CROSS FULL SEMI ANTI QUALIFY ROWS NULLS FIRST INTERSECT EXCEPT REPLACE materialize \
         toUInt16 toIPv6OrDefault fromUnixTimestamp64Micro toIntervalDay k v \
         USING toDate day reinterpretAsUInt64 batch arrayPopFront \
         unnamed_0 unnamed_1 is_unnamed arrayFilter \
         all_groups all_names one_group entries entry own resources shared_names FINAL key apart detail \
         details version r arrayExists indexHint preference purposes pool pool_rows link_rows side_rows \
         minutes key_minutes groupUniqArray groupUniqArrayArray arrayFlatten substringIndex \
         detailed reported callers caller call parent listed stands_in is_normal mapApply \
         mapUpdate toStartOfFiveMinutes toDateTime64 listed_row listed_rows CAST \
         has_detail logged host second process port size sample span shift groupArraySorted \
         mapContains mapSort names SETTINGS optimize_use_projections";
    let Ok(Compiled::Catalog { rows, .. }) = compile("SHOW FUNCTIONS", &REQUEST) else { panic!("no list") };
    let functions = rows.iter().filter_map(|row| match &row[0] {
        Value::Text(name) => Some(name.as_str()),
        Value::Integer(_) => None,
    });
    let mut words: HashSet<String> = HashSet::new();
    for word in WORDS.split_whitespace().chain(functions) {
        for combinator in ["", "If", "OrNullIf", "ArgMaxIf", "OrNullArgMaxIf"] {
            words.extend(["", "State", "Merge"].map(|suffix| format!("{word}{combinator}{suffix}")));
        }
    }
    for table in TABLES {
        words.insert(table.database.to_owned());
        words.extend(table.name.split('.').map(str::to_owned));
        words.extend(table.columns().iter().map(|column| column.name.clone()));
    }
    words
});

fn assert_no_injection(sql: &str) {
    let bare = without_literals(sql);
    for word in bare.split(|letter: char| !(letter.is_alphanumeric() || letter == '_')) {
        let number = word
            .trim_start_matches("own")
            .trim_start_matches("sent")
            .trim_start_matches(['k', 'a', 'c', 's', 't', 'x', 'n', 'i'])
            .chars()
            .all(|letter| letter.is_ascii_digit());
        let float = word.chars().next().is_none_or(|letter| letter.is_ascii_digit());
        assert!(number || float || VOCABULARY.contains(word), "{word:?} is not ours: {sql}");
    }
    let strange = bare.chars().find(|letter| !letter.is_ascii() || "?;\"\\#$@{}".contains(*letter));
    assert_eq!(strange, None, "{sql}");
    let open = bare.matches('(').count();
    assert_eq!(open, bare.matches(')').count(), "{sql}");
}

fn mutated() -> impl Strategy<Value = String> {
    let change = (
        any::<prop::sample::Index>(),
        any::<prop::sample::Index>(),
        prop::sample::select(FRAGMENTS),
        0..4_u8,
    );
    (prop::sample::select(SEEDS), prop::collection::vec(change, 0..5)).prop_map(|(seed, changes)| {
        let mut letters: Vec<char> = seed.chars().collect();
        for (at, length, chunk, kind) in changes {
            let at = at.index(letters.len() + 1);
            let end = at + length.index(12.min(letters.len() - at) + 1);
            match kind {
                0 => {
                    letters.drain(at..end);
                }
                1 => {
                    letters.splice(at..end, chunk.chars());
                }
                2 => {
                    letters.splice(at..at, chunk.chars());
                }
                _ => {
                    let copy = letters[at..end].to_vec();
                    letters.splice(at..at, copy);
                }
            }
        }
        letters.into_iter().collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, failure_persistence: None, ..Default::default() })]

    #[test]
    fn any_text_is_compiled_or_refused(text in any::<String>(), more in "[ -~]{0,80}") {
        for text in [text.clone(), more.clone(), format!("SELECT {more} FROM application WHERE {text}")] {
            let _ = compiled(&text);
        }
    }

    #[test]
    fn mutated_statements_inject_nothing(text in mutated()) {
        if let Some(sql) = compiled(&text) {
            assert_no_injection(&sql);
        }
    }

    #[test]
    fn literals_and_aliases_inject_nothing(name in any::<String>(), alias in "[^`]{1,20}") {
        let quoted = name.replace('\\', "\\\\").replace('\'', "''");
        let text = format!("SELECT Sum(request) AS `{alias}` FROM application WHERE pod = '{quoted}' AND \
            endpoint LIKE '{quoted}' ORDER BY `{alias}`");
        if let Some(sql) = compiled(&text) {
            assert_no_injection(&sql);
        }
    }
}

#[test]
fn excessive_nesting_is_rejected() {
    let many = |chunk: &str, count: usize| chunk.repeat(count);
    let nested = [
        format!("SELECT {}1 FROM network", many("(", 30_000)),
        format!("SELECT {}1 FROM network", many("-", 30_000)),
        format!("SELECT {}1 FROM network", many("- ", 30_000)),
        format!("SELECT 1{} FROM network", many("+1", 30_000)),
        format!("SELECT 1{} FROM network", many("+1", 700)),
        format!("SELECT {}byte{} FROM network", many("Sum(", 5_000), many(")", 5_000)),
        format!("SELECT byte FROM network WHERE {}1", many("NOT ", 15_000)),
        format!("SELECT byte FROM network WHERE {}1", many("NOT ", 700)),
        format!("SELECT byte FROM network WHERE 1{}", many(" IS NULL", 700)),
        format!("SELECT byte FROM network WHERE 1{}", many(" COLLATE x", 700)),
        format!("SELECT byte FROM network WHERE 1{}", many(" LIKE 1", 1_400)),
        format!("SELECT byte FROM network WHERE a{}", many(".b", 700)),
        format!("SELECT byte FROM network WHERE a{}", many("::int", 700)),
        format!("SELECT byte FROM network WHERE a{}", many("[1]", 400)),
        format!("SELECT byte FROM network WHERE {}", many("CASE WHEN ", 700)),
        format!("SELECT byte FROM network WHERE {}", many("a IN (", 700)),
        format!("SELECT byte FROM network WHERE {}", many("/*", 30_000)),
        format!("SELECT byte{} FROM network", many(", byte", 5_000)),
        format!("SELECT {} FROM network", "x".repeat(300_000)),
        format!("SELECT 1{}", many(" UNION ALL SELECT 1", 490)),
        format!("SELECT 1 FROM network{}", many(", (SELECT 1)", 400)),
        format!("SELECT 1::int{}", many("[]", 700)),
        format!("SELECT Histogram(Sum(1{})(byte), 3) FROM network", many("+1", 1_400)),
        format!("{}SELECT 1{}", many("SELECT * FROM (", 30), many(")", 30)),
        format!("{}SELECT 1{}", many("WITH a AS (", 30), many(") SELECT 1", 30)),
        format!("SELECT {}1{}", many("(SELECT ", 30), many(")", 30)),
        format!("SELECT {}1{}", many("1 IN (SELECT ", 30), many(")", 30)),
        format!("SELECT {}1{}", many("position(", 30), many(")", 30)),
        format!("SELECT {}1{}", many("sum(1) OVER (ORDER BY ", 30), many(")", 30)),
        format!("SELECT {}1", many("x -> ", 700)),
        format!("SELECT {}1", many("INTERVAL ", 700)),
        format!("SELECT 1 FROM network {}", many("JOIN network ", 700)),
        format!("SELECT 1 FROM network {}{}", many("JOIN network ", 300), many("ON 1 ", 300)),
        format!("SELECT {}", chain("a", "1", 200, |previous| format!("{previous} + 1"))),
        many("SELECT ", 5_000),
        many("SHOW TAG ", 5_000),
    ];
    for text in nested {
        let result = compile(
            &text,
            &Request { database: None, now_seconds: 0, timezone: None, is_distributed: false },
        );
        assert!(result.is_err(), "{}", &text[..60]);
    }
}

/// `first AS a0, next(a0) AS a1, ...`.
fn chain(prefix: &str, first: &str, count: usize, next: impl Fn(String) -> String) -> String {
    let links = (0..count).map(|at| format!(", {} AS {prefix}{}", next(format!("{prefix}{at}")), at + 1));
    format!("{first} AS {prefix}0{}", links.collect::<String>())
}

/// `WITH t0 AS (first), t1 AS (next(t0)), ... SELECT * FROM` the last.
fn tables(first: &str, count: usize, next: impl Fn(String) -> String) -> String {
    let links = (0..count).map(|at| format!(", t{} AS ({})", at + 1, next(format!("t{at}"))));
    format!("WITH t0 AS ({first}){} SELECT * FROM t{count}", links.collect::<String>())
}

#[test]
fn seeds_compile_and_inject_nothing() {
    for seed in SEEDS {
        assert_no_injection(
            &compiled(seed).unwrap_or_else(|| panic!("{seed}: {:?}", compile(seed, &REQUEST))),
        );
    }
}

/// Every depth up to the first that is rejected must fit a thread's stack.
#[test]
fn nesting_is_accepted_up_to_a_limit() {
    let nest = |open: &'static str, inner: &'static str, close: &'static str| {
        move |depth| format!("SELECT {}{inner}{} FROM l7_flow_log", open.repeat(depth), close.repeat(depth))
    };
    let aliases = |next: fn(String) -> String| {
        move |depth| format!("WITH {} SELECT a{depth} FROM l7_flow_log", chain("a", "rrt", depth, next))
    };
    let queries: [(&dyn Fn(usize) -> String, usize); 8] = [
        (&nest("abs(", "rrt", ")"), 16),
        (&nest("if(rrt > 1, 1, ", "rrt", ")"), 16),
        (&nest("CASE WHEN 1 = ", "rrt", " THEN 1 END"), 8),
        (&nest("1 IN (SELECT ", "1", ")"), 4),
        (
            &|depth| {
                format!("{}SELECT pod FROM network{}", "SELECT * FROM (".repeat(depth), ")".repeat(depth))
            },
            8,
        ),
        (&aliases(|previous| format!("if({previous} > 1, 1, 0)")), 16),
        (&|depth| tables("SELECT pod FROM network", depth, |it| format!("SELECT * FROM {it}")), 16),
        (&|depth| tables("SELECT 1", depth, |it| format!("SELECT abs((SELECT * FROM {it}))")), 4),
    ];
    for (query, depth_min) in queries {
        let rejected = (1..100).find(|depth| compiled(&query(*depth)).is_none()).unwrap();
        assert!(rejected > depth_min, "{}", query(rejected));
        assert!(compiled(&query(rejected + 5)).is_none());
    }
    let unused = format!("SELECT (WITH a AS (SELECT 1{}) SELECT 1)", "+1".repeat(1_400));
    assert!(compiled(&unused).is_some());
}

#[test]
fn definitions_that_multiply_are_refused() {
    let twice = |name: String| format!("{name} + {name}");
    let long = format!("'{}'", "x".repeat(30_000));
    for text in [
        tables("SELECT 1", 9, |it| format!("SELECT * FROM {it} UNION ALL SELECT * FROM {it}")),
        tables("SELECT 1", 9, |it| format!("SELECT 1 FROM {it} a, {it} b")),
        tables("SELECT 1", 9, |it| format!("SELECT *, * FROM {it}")),
        tables(&format!("SELECT {long} AS x"), 4, |it| {
            format!("SELECT x FROM {it} WHERE x IN (SELECT x FROM {it})")
        }),
        format!("WITH {} SELECT a20", chain("a", "1", 20, twice)),
        format!("SELECT {} FROM l7_flow_log", chain("a", "rrt", 20, twice)),
        format!("SELECT {}", chain("a", &long, 20, |it| format!("{it} || {it}"))),
        format!("WITH {} SELECT a12 FROM network", chain("a", "(auto_service LIKE 'x')", 12, twice)),
        format!("SELECT {}ip{} FROM network", "mask(".repeat(12), ", 8)".repeat(12)),
    ] {
        let message = compile(&text, &REQUEST).err().map(|error| error.message).unwrap_or_default();
        assert!(message.contains("too complex") || message.contains("columns"), "{text:.80}: {message}");
    }
}

#[test]
fn only_the_virtual_tables_can_be_read() {
    let tables = "system.tables `system`.`one` information_schema.tables flow_tag.dictionary dictionary \
                  flow_tag.ids flow_tag.claims flow_tag.resources flow_log.l7_flow_log_local file('x') \
                  url('x') numbers(9) remote('x','y') cluster('c','flow_log','l7_flow_log') \
                  merge('x') 'x.csv'";
    for table in tables.split_whitespace() {
        for text in [
            "SELECT * FROM @",
            "SELECT 1 FROM network JOIN @ ON 1",
            "SELECT (SELECT 1 FROM @)",
            "SELECT 1 WHERE 1 IN @",
            "WITH a AS (SELECT 1 FROM @) SELECT * FROM a",
            "SELECT 1 UNION ALL SELECT 1 FROM @",
            "EXPLAIN SELECT 1 FROM @",
            "DESCRIBE @",
        ] {
            let text = text.replace('@', table);
            assert!(compile(&text, &REQUEST).is_err(), "{text}");
        }
    }
    let functions = "file url sleep sleepEachRow dictGet joinGet getSetting getMacro hostName currentUser in \
                     globalIn arrayReduce initializeAggregation throwIf hasColumnInTable range repeat view";
    for function in functions.split_whitespace() {
        let error = compile(&format!("SELECT `{function}`('x')"), &REQUEST).unwrap_err();
        assert!(error.message.contains("unknown function"), "{function}: {error}");
    }
}

#[test]
fn nested_condition_groups_are_accepted() {
    let text = "a AND (b OR (c AND (NOT d OR (e AND (f OR (g))))))";
    let text = text.chars().fold(String::new(), |text, letter| match letter {
        'a'..='g' => format!("{text}server_port = {}", letter as u8),
        letter => format!("{text}{letter}"),
    });
    assert!(compiled(&format!("SELECT Count(row) FROM l7_flow_log WHERE {text}")).is_some());
}

#[test]
fn long_lists_and_chains_are_accepted() {
    let list: Vec<String> = (0..3_000).map(|number| format!("'pod-{number}'")).collect();
    let text = format!("SELECT Count(row) FROM l7_flow_log WHERE pod_0 IN ({})", list.join(","));
    assert!(compiled(&text).unwrap().contains("'pod-2999'"));
    let chain: Vec<String> = (0..300).map(|number| format!("server_port = {number}")).collect();
    let sql = compiled(&format!("SELECT Count(row) FROM requests WHERE {}", chain.join(" OR "))).unwrap();
    // Conditions on servers also apply to the subqueries for departures and spans.
    assert_eq!(sql.matches(" OR (server_port = ").count(), 4 * 299);
}

/// A sum of `count` terms in balanced brackets, which is shallow however long it is.
fn sum(term: &str, count: usize) -> String {
    match count {
        1 => term.to_owned(),
        _ => format!("({}+{})", sum(term, count / 2), sum(term, count - count / 2)),
    }
}

#[test]
fn expansions_that_multiply_are_refused() {
    let list = |entry: &str, count: usize| vec![entry; count].join(",");
    let (rows, groups, uses) = (sum("rrt", 128), sum("Avg(rrt)", 64), sum("a", 128));
    let (ones, long) = (list("1", 3_000), "x".repeat(20_000));
    let selects = [
        format!("{rows} AS a FROM l7_flow_log WHERE {uses} > ({ones})"),
        format!("{rows} AS a FROM l7_flow_log WHERE {uses} > 1"),
        format!("rrt FROM l7_flow_log WHERE {rows} > ({ones})"),
        format!("{groups} AS a FROM l7_flow_log HAVING {uses} > ({ones})"),
        format!("{groups} AS a FROM l7_flow_log ORDER BY {uses}, {uses}"),
        format!("countIf({} > ({ones})) FROM l7_flow_log", sum("rrt", 32)),
        format!("countIf(rrt IN ({ones})) AS a FROM l7_flow_log HAVING {uses} > 1"),
        format!("rrt FROM l7_flow_log WHERE `attribute.{long}` > ({ones})"),
        format!("rrt FROM l7_flow_log WHERE Enum(l7_protocol) > ({})", list("'a'", 10_000)),
        format!("rrt FROM l7_flow_log WHERE auto_service > ({})", list("'a'", 10_000)),
        format!("Any({}) FROM l7_flow_log", list("\"pod_0\"", 5_000)),
    ];
    let show = format!("SHOW TAG pod VALUES FROM l7_flow_log WHERE {rows} > ({ones})");
    for text in selects.iter().map(|select| format!("SELECT {select}")).chain([show]) {
        let result = compile(
            &text,
            &Request { database: None, now_seconds: 0, timezone: None, is_distributed: false },
        );
        let message = result.err().map(|error| error.message).unwrap_or_default();
        assert!(message.contains("too complex"), "{}: {message}", &text[..60]);
    }
}
