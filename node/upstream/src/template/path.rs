//! Templates for file paths.
//!
//! A filled path is always below the template's fixed directory. The code that opens the file must
//! keep symlinks from escaping it.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
};

use holdfast_proto::input::expand_home;

use super::{
    Part, Refused, TemplateError, TemplateKind, captures_max, check_filled, is_dots, parts,
    segments,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathTemplate {
    /// The path up to the last `/` before the first placeholder.
    directory: PathBuf,
    below: Vec<Part>,
}

impl PathTemplate {
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        if text.contains('\0') {
            return Err(TemplateError::Control);
        }
        // The home directory stays out of the template, where braces would be placeholders.
        let (mut directory, tail) = match text.split_once('/') {
            Some(("", tail)) => (PathBuf::from("/"), tail),
            Some(("~", tail)) => (expand_home(Path::new("~")), tail),
            _ => return Err(TemplateError::Relative),
        };
        if !directory.is_absolute() {
            return Err(TemplateError::Relative);
        }
        let mut below = parts(tail, TemplateKind::Url)?;
        for segment in segments(&below, |_| Ok(b"x")).unwrap_or_default() {
            if segment.bytes.is_empty() {
                return Err(TemplateError::EmptySegment);
            }
            if !segment.filled && is_dots(&segment.bytes) {
                return Err(TemplateError::DotSegment);
            }
        }
        if let Some(Part::Literal(literal)) = below.first_mut()
            && let Some((before, after)) = literal.rsplit_once('/')
        {
            directory.push(before);
            *literal = after.to_owned();
        }
        Ok(Self { directory, below })
    }

    /// Returns the directory that contains every filled path.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the highest capture number used, or 0.
    pub(crate) fn captures_max(&self) -> usize {
        captures_max(self.below.iter())
    }

    /// Builds the path for a key, relative to [`Self::directory`].
    pub fn fill(&self, key: &[u8], captures: &[&[u8]]) -> Result<PathBuf, Refused> {
        let segments = segments(&self.below, |source| source.bytes(key, captures))?;
        check_filled(&segments)?;
        let mut path = PathBuf::new();
        for segment in segments {
            if segment.bytes.iter().any(|byte| matches!(byte, b'/' | 0)) {
                return Err(Refused::Name);
            }
            path.push(OsString::from_vec(segment.bytes));
        }
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fill(template: &str, capture: &str) -> Result<String, Refused> {
        let template = PathTemplate::parse(template).unwrap();
        let path = template.fill(b"the/key", &[capture.as_bytes()])?;
        let path = template.directory().join(path);
        Ok(path.to_str().unwrap().to_owned())
    }

    #[test]
    fn key_maps_to_file_under_template_directory() {
        for (template, directory, path) in [
            ("/etc/flags/{1}.json", "/etc/flags", "/etc/flags/a.json"),
            ("/etc/{1}/x/y", "/etc", "/etc/a/x/y"),
            ("/etc/f-{1}", "/etc", "/etc/f-a"),
            ("/{1}", "/", "/a"),
            ("/etc/flags/all", "/etc/flags", "/etc/flags/all"),
            ("/all", "/", "/all"),
            ("/etc/{{1}}/{1}", "/etc/{1}", "/etc/{1}/a"),
            ("/etc/{key:path}", "/etc", "/etc/the/key"),
        ] {
            let parsed = PathTemplate::parse(template).unwrap();
            assert_eq!(parsed.directory(), Path::new(directory), "{template}");
            assert_eq!(fill(template, "a").unwrap(), path, "{template}");
        }
        assert_eq!(fill("/d/{1:path}", "a/b").unwrap(), "/d/a/b");
        assert_eq!(fill("/d/{1}", "..data").unwrap(), "/d/..data");
    }

    #[test]
    fn invalid_path_template_reports_its_error() {
        for (template, fault) in [
            ("flags/{1}", TemplateError::Relative),
            ("{1}", TemplateError::Relative),
            ("/", TemplateError::EmptySegment),
            ("/flags/", TemplateError::EmptySegment),
            ("/a//{1}", TemplateError::EmptySegment),
            ("/a/../{1}", TemplateError::DotSegment),
            ("/a/{1}/..", TemplateError::DotSegment),
            ("/a/{1", TemplateError::Unclosed),
            ("/a/\0", TemplateError::Control),
            ("/a/{name}", TemplateError::Unknown("{name}".to_owned())),
        ] {
            assert_eq!(PathTemplate::parse(template), Err(fault), "{template}");
        }
    }

    proptest! {
        #[test]
        fn no_key_leaves_the_directory(key in prop::collection::vec(prop::sample::select(b"a./%2e\0\\".to_vec()), 0..12)) {
            for template in ["/d/{key}", "/d/{key:path}", "/d/x{key:path}.json"] {
                let Ok(path) = PathTemplate::parse(template).unwrap().fill(&key, &[]) else { continue };
                let is_name = |part| matches!(part, std::path::Component::Normal(_));
                prop_assert!(path.components().all(is_name), "{path:?}");
                prop_assert!(path.components().next().is_some());
            }
        }
    }
}
