//! Finds the name that a misspelled word was meant to be.

/// The name closest to `word`, if the edit distance is at most a third of the word's length (rounded up) and at most 3.
pub fn nearest<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let max_distance = word.chars().count().div_ceil(3).min(3);
    let near = names.into_iter().map(|name| (strsim::osa_distance(word, name), name));
    near.filter(|(distance, _)| *distance <= max_distance).min().map(|(_, name)| name)
}
