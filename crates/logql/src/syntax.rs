//! Parses log queries: a stream selector and a pipeline. `metric` parses the queries around them.

pub(crate) mod metric;

use metaflow_query::language::{Error, Matcher, Regex, Scanner, check_length};

use crate::{
    pipeline::{
        Format, LabelFilter, LineFilter, Needle, Stage, Target,
        addresses::Addresses,
        parsers::{self, Parser as LineParser},
        pattern::Pattern,
        template::{DIALECT, Template},
    },
    units::Unit,
};

/// Maximum number of matchers, filters, stages and regular expressions in a query. Each of them takes memory
/// and works on every line.
const PARTS_MAX: usize = 256;

const STAGES: &str =
    "json, logfmt, pattern, regexp, unpack, line_format, label_format, drop, keep, decolorize";

/// A stream selector and the stages after it.
#[derive(Debug, Default)]
pub(crate) struct LogQuery {
    pub(crate) matchers: Vec<Matcher>,
    pub(crate) stages: Vec<Stage>,
    /// The tenants whose lines it reads. Empty means all.
    pub(crate) tenants: Vec<String>,
}

#[derive(Clone, Copy)]
struct Parser<'a> {
    scanner: Scanner<'a>,
    parts: usize,
}

impl LogQuery {
    /// Whether a query returns lines rather than numbers.
    pub(crate) fn is_next(text: &str) -> bool {
        let mut scanner = Scanner::new(text);
        while scanner.eat("(") {}
        scanner.peek() == Some('{')
    }

    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        check_length(text)?;
        let mut parser = Parser { scanner: Scanner::new(text), parts: 0 };
        let query = parser.log_query(false)?;
        match parser.scanner.peek() {
            None => Ok(query),
            Some('[') => Err(parser.scanner.error("a range needs a function, as in rate({app=\"a\"}[5m])")),
            Some(_) => Err(parser.scanner.expected("a line filter such as |= \"text\", or | and a stage")),
        }
    }
}

impl Parser<'_> {
    fn log_query(&mut self, can_unwrap: bool) -> Result<LogQuery, Error> {
        if self.scanner.eat("(") {
            self.scanner.enter()?;
            let query = self.log_query(can_unwrap)?;
            self.scanner.leave();
            return self.scanner.expect(")").map(|()| query);
        }
        if !self.scanner.eat("{") {
            return Err(self.scanner.expected("a stream selector such as {service_name=\"cart\"}"));
        }
        let mut query = LogQuery::default();
        while !self.scanner.eat("}") {
            let name = self.scanner.label()?;
            query.matchers.push(self.matcher(name)?.ok_or_else(|| self.scanner.expected("=, !=, =~ or !~"))?);
            if !self.scanner.eat(",") && self.scanner.peek() != Some('}') {
                return Err(self.scanner.expected(r#""," or "}""#));
            }
        }
        self.pipeline(&mut query.stages, can_unwrap).map(|()| query)
    }

    fn pipeline(&mut self, stages: &mut Vec<Stage>, can_unwrap: bool) -> Result<(), Error> {
        loop {
            let at = self.scanner;
            let stage = match self.eat_any(["|=", "|~", "|>", "!=", "!~", "!>", "|"]) {
                None => return Ok(()),
                Some("|") => self.stage()?,
                Some(operator) => Stage::Line(self.line_filter(operator)?),
            };
            let is_unwrap = |stage: &Stage| matches!(stage, Stage::Unwrap(..));
            if is_unwrap(&stage) && !can_unwrap {
                return Err(at.error("unwrap needs a function of values, such as sum_over_time"));
            }
            if stages.iter().any(is_unwrap) && !matches!(stage, Stage::Filter(_)) {
                return Err(at.error("only label filters can follow unwrap; move this stage before it"));
            }
            self.count(1)?;
            stages.push(stage);
        }
    }

    fn line_filter(&mut self, operator: &str) -> Result<LineFilter, Error> {
        let mut needles = vec![];
        while needles.is_empty() || self.scanner.eat("or") {
            self.count(1)?;
            if operator.ends_with('=')
                && let Some(addresses) = self.addresses()?
            {
                needles.push(Needle::Address(addresses));
                continue;
            }
            needles.push(self.compiled(|text| match operator {
                "|=" | "!=" => Ok(Needle::Text(text)),
                "|~" | "!~" => Regex::new(&text).map(Needle::Regex),
                _ => Pattern::filter(&text).map(Needle::Pattern),
            })?);
        }
        Ok(LineFilter { needles, is_negated: operator.starts_with('!') })
    }

    fn stage(&mut self) -> Result<Stage, Error> {
        let keywords = ["json", "logfmt", "pattern", "regexp", "unpack"];
        if let Some(keyword) = self.eat_any(keywords) {
            return self.line_parser(keyword).map(Stage::Parse);
        }
        Ok(match self.eat_any(["line_format", "label_format", "drop", "keep", "decolorize", "unwrap"]) {
            Some("line_format") => Stage::LineFormat(self.template()?),
            Some("label_format") => Stage::LabelFormat(self.list(|parser| {
                let name = parser.scanner.label()?;
                parser.scanner.expect("=")?;
                Ok((name, parser.label_source()?))
            })?),
            Some("drop") => Stage::Drop(self.list(Self::target)?),
            Some("keep") => Stage::Keep(self.list(Self::target)?),
            Some("decolorize") => Stage::Decolorize,
            Some(_) => self.unwrap()?,
            None => Stage::Filter(self.any_filter()?),
        })
    }

    fn line_parser(&mut self, keyword: &str) -> Result<LineParser, Error> {
        Ok(match keyword {
            "json" => LineParser::Json(self.extractions(parsers::json_path)?),
            "logfmt" => {
                let (mut is_strict, mut keeps_empty) = (false, false);
                while let Some(flag) = self.eat_any(["--strict", "--keep-empty"]) {
                    is_strict |= flag == "--strict";
                    keeps_empty |= flag == "--keep-empty";
                }
                LineParser::Logfmt {
                    keys: self.extractions(|key| Ok(key.to_owned()))?,
                    is_strict,
                    keeps_empty,
                }
            }
            "pattern" => LineParser::Pattern(self.compiled(|text| Pattern::parser(&text))?),
            "regexp" => LineParser::Regex(self.compiled(|text| {
                let regex = Some(Regex::new(&text)?).filter(|it| it.capture_names().any(|it| it.is_some()));
                regex.ok_or_else(|| "the expression needs a named group, such as (?P<name>.*)".to_owned())
            })?),
            _ => LineParser::Unpack,
        })
    }

    /// Consumes the optional `label, label="source"` after a parser.
    fn extractions<T>(&mut self, source: fn(&str) -> Result<T, String>) -> Result<Vec<(String, T)>, Error> {
        if !self.is_at_name() {
            return Ok(vec![]);
        }
        self.list(|parser| {
            let (at, name) = (parser.scanner, parser.scanner.label()?);
            let source = match parser.scanner.eat("=") {
                true => parser.compiled(|text| source(&text))?,
                false => source(&name).map_err(|problem| at.error(problem))?,
            };
            Ok((name, source))
        })
    }

    /// Consumes the right side in `label_format`: a label to rename, or a template.
    fn label_source(&mut self) -> Result<Format, Error> {
        if self.is_at_name() {
            self.scanner.label().map(Format::Rename)
        } else {
            self.template().map(Format::Template)
        }
    }

    fn template(&mut self) -> Result<Template, Error> {
        let template = self.compiled(|text| Template::parse(&text, DIALECT))?;
        self.count(template.regexes()).map(|()| template)
    }

    fn target(&mut self) -> Result<Target, Error> {
        let name = self.scanner.label()?;
        Ok(Target { matcher: self.matcher(name.clone())?, name })
    }

    fn unwrap(&mut self) -> Result<Stage, Error> {
        let (at, name) = (self.scanner, self.scanner.label()?);
        if !self.scanner.eat("(") {
            return Ok(Stage::Unwrap(name, Unit::Number));
        }
        let unit = match name.as_str() {
            "duration" | "duration_seconds" => Unit::Seconds,
            "bytes" => Unit::Bytes,
            _ => return Err(at.expected("duration, duration_seconds or bytes")),
        };
        let name = self.scanner.label()?;
        self.scanner.expect(")").map(|()| Stage::Unwrap(name, unit))
    }

    fn any_filter(&mut self) -> Result<LabelFilter, Error> {
        self.scanner.enter()?;
        let mut alternatives = vec![];
        while alternatives.is_empty() || self.scanner.eat("or") {
            let mut terms = vec![self.filter()?];
            // A space also means `and`.
            while self.eat_any(["and", ","]).is_some()
                || self.scanner.peek() == Some('(')
                || self.is_at_name() && !{ self.scanner }.eat("or")
            {
                terms.push(self.filter()?);
            }
            alternatives.push(LabelFilter::All(terms));
        }
        self.scanner.leave();
        Ok(LabelFilter::Any(alternatives))
    }

    fn filter(&mut self) -> Result<LabelFilter, Error> {
        if self.scanner.eat("(") {
            let inner = self.any_filter()?;
            return self.scanner.expect(")").map(|()| inner);
        }
        let at = self.scanner;
        let unknown = || at.expected(&format!("a label filter such as level=\"error\", or one of {STAGES}"));
        let name = self.scanner.label().map_err(|_| unknown())?;
        let mut number = *self;
        let operator = number.eat_any(["==", "!=", ">=", "<=", ">", "<", "="]);
        if matches!(operator, Some("=" | "!="))
            && let Some(addresses) = number.addresses()?
        {
            *self = number;
            self.count(1)?;
            return Ok(LabelFilter::Address { name, addresses, is_negated: operator == Some("!=") });
        }
        let is_number = number.is_at_number();
        let Some(operator) = operator.filter(|it| is_number || !["=", "!="].contains(it)) else {
            return self.matcher(name)?.map(LabelFilter::Text).ok_or_else(unknown);
        };
        *self = number;
        let text = self.scanner.take_while(|letter| letter.is_alphanumeric() || "-+.".contains(letter));
        let units = [Unit::Number, Unit::Seconds, Unit::Bytes];
        let Some((unit, value)) = units.into_iter().find_map(|unit| Some((unit, unit.parse_literal(text)?)))
        else {
            return Err(number.scanner.expected("a number, duration or size without quotes, such as 250ms"));
        };
        self.count(1)?;
        Ok(LabelFilter::Number { name, operator, unit, value })
    }

    /// Consumes the operator and value of a matcher, if an operator is next.
    fn matcher(&mut self, name: String) -> Result<Option<Matcher>, Error> {
        let Some(operator) = self.eat_any(["=~", "!~", "!=", "="]) else { return Ok(None) };
        self.count(1)?;
        self.compiled(|text| Matcher::new(name, operator, text)).map(Some)
    }

    /// Consumes `ip("...")`, if that is next.
    fn addresses(&mut self) -> Result<Option<Addresses>, Error> {
        if !self.scanner.eat("ip") {
            return Ok(None);
        }
        self.scanner.expect("(")?;
        let addresses = self.compiled(|text| Addresses::parse(&text))?;
        self.scanner.expect(")").map(|()| Some(addresses))
    }

    fn is_at_number(&self) -> bool {
        self.scanner.peek().is_some_and(|letter| letter.is_ascii_digit() || "-+.".contains(letter))
    }

    /// Consumes the text of a number, duration or size.
    fn numeral(&mut self) -> String {
        let mut part = || {
            let sign = self.eat_any(["-", "+"]).unwrap_or("");
            [sign, self.scanner.take_while(|letter| letter.is_alphanumeric() || letter == '.')].concat()
        };
        let text = part();
        let has_exponent = text.ends_with(if text.contains(['x', 'X']) { ['p', 'P'] } else { ['e', 'E'] });
        if has_exponent { text + &part() } else { text }
    }

    /// Consumes a string, and reports at its start why it does not compile.
    fn compiled<T>(&mut self, compile: impl FnOnce(String) -> Result<T, String>) -> Result<T, Error> {
        let at = self.scanner;
        let text = self.scanner.string()?.ok_or_else(|| at.expected("a quoted string"))?;
        compile(text).map_err(|problem| at.error(problem))
    }

    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T, Error>) -> Result<Vec<T>, Error> {
        let mut items = vec![];
        while items.is_empty() || self.scanner.eat(",") {
            self.count(1)?;
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn eat_any<const N: usize>(&mut self, tokens: [&'static str; N]) -> Option<&'static str> {
        tokens.into_iter().find(|token| self.scanner.eat(token))
    }

    fn is_at_name(&self) -> bool {
        self.scanner.peek().is_some_and(|letter| letter.is_ascii_alphabetic() || letter == '_')
    }

    fn count(&mut self, parts: usize) -> Result<(), Error> {
        self.parts += parts;
        if self.parts > PARTS_MAX {
            return Err(self.scanner.error(format!("more than {PARTS_MAX} matchers, filters and stages")));
        }
        Ok(())
    }
}
