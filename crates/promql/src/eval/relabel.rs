//! `label_replace` and `label_join`. Their `arguments` are the strings after the vector.

use metaflow_query::language::{Error, Labels, NAME, Regex, SearchGuard};

use super::{
    Context,
    vector::{self, Track},
};
use crate::syntax::Expr;

pub(super) fn replace(
    ctx: &Context<'_>,
    tracks: Vec<Track>,
    arguments: &[Expr],
) -> Result<Vec<Track>, Error> {
    let [target, template, source, pattern] = [0, 1, 2, 3].map(|at| arguments[at].text());
    let regex = Regex::anchored(pattern).map_err(Error::Execution)?;
    let references = template.matches('$').count();
    relabel(ctx, tracks, target, |labels| {
        let input = labels.get(source);
        let captures =
            SearchGuard::run(|| ctx.source.check_canceled(), |guard| regex.captures(input, guard))?;
        let Some(captures) = captures else { return Ok(None) };
        let bytes_max = template.len() + references * input.len();
        build(ctx, bytes_max, |value| captures.expand(template, value))
    })
}

pub(super) fn join(ctx: &Context<'_>, tracks: Vec<Track>, arguments: &[Expr]) -> Result<Vec<Track>, Error> {
    let (target, separator, sources) = (arguments[0].text(), arguments[1].text(), &arguments[2..]);
    relabel(ctx, tracks, target, |labels| {
        let parts: Vec<&str> = sources.iter().map(|source| labels.get(source.text())).collect();
        let bytes_max = parts.iter().map(|part| part.len() + separator.len() + 1).sum();
        build(ctx, bytes_max, |value| *value = parts.join(separator))
    })
}

/// Checks the memory limit before building a value, because nested calls can grow it exponentially.
fn build(
    ctx: &Context<'_>,
    bytes_max: usize,
    fill: impl FnOnce(&mut String),
) -> Result<Option<String>, Error> {
    ctx.reserve(bytes_max)?;
    ctx.work(bytes_max)?;
    let mut value = String::new();
    fill(&mut value);
    ctx.release(bytes_max);
    Ok(Some(value))
}

/// Sets `target` on the series for which `value` returns one.
fn relabel(
    ctx: &Context<'_>,
    mut tracks: Vec<Track>,
    target: &str,
    value: impl Fn(&Labels) -> Result<Option<String>, Error>,
) -> Result<Vec<Track>, Error> {
    if target.is_empty() {
        return Err(Error::Execution("the destination label name is empty".to_owned()));
    }
    for track in &mut tracks {
        if let Some(value) = value(&track.labels)? {
            ctx.reserve(2 * (target.len() + value.len()))?;
            track.labels.set(target, &value);
            track.drops_name &= target != NAME;
        }
    }
    vector::merge(ctx, tracks)
}
