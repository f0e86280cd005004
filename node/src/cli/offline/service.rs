//! Finds the environment in which systemd runs a configuration file. Its variables can name the
//! node, its secrets and its data directory, so an offline command must see them too.

use std::{
    fs, io,
    iter::Peekable,
    path::{Path, PathBuf},
    process::Command,
    str::Chars,
};

pub(super) const UNIT: &str = "holdfastd.service";

type Variables = Vec<(String, String)>;

/// The settings of the unit, including its drop-ins.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Service {
    /// The command line, split at spaces and at `=`.
    words: Vec<String>,
    variables: Variables,
    environment_files: Vec<PathBuf>,
    working_directory: PathBuf,
}

impl Service {
    /// Returns the service if systemd is running and starts it with the file `config`.
    pub(super) fn using(config: &Path) -> Option<Self> {
        let config = config.canonicalize().ok()?;
        if !Path::new("/run/systemd/system").is_dir() {
            return None;
        }
        let properties = "--property=ExecStart,Environment,EnvironmentFiles,WorkingDirectory";
        let shown = Command::new("systemctl")
            .args(["show", properties, UNIT])
            .output()
            .ok()?;
        let service = Self::parse(&String::from_utf8_lossy(&shown.stdout));
        let is_config = |word: &String| {
            let path = service.working_directory.join(word).canonicalize();
            path.is_ok_and(|path| path == config)
        };
        service.words.iter().any(is_config).then_some(service)
    }

    /// Returns the service's variables, of which later ones override earlier ones.
    pub(super) fn environment(&self) -> Result<Variables, String> {
        let mut variables = self.variables.clone();
        for file in &self.environment_files {
            match fs::read(file) {
                Ok(bytes) => variables.extend(parse_file(&String::from_utf8_lossy(&bytes))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(format!("{}: {error}", file.display())),
            }
        }
        Ok(variables)
    }

    /// Returns whether the service is sure to use the directory that its configuration names as
    /// `data_dir`, when this process resolves that path.
    pub(super) fn agrees_on(&self, data_dir: &Path) -> bool {
        let here = Path::new(".").canonicalize().ok();
        let mut flag = self.words.iter().skip_while(|word| *word != "--data-dir");
        flag.nth(1).is_none_or(|own| Path::new(own) == data_dir)
            && (data_dir.is_absolute() || here == self.working_directory.canonicalize().ok())
    }

    /// Parses the output of `systemctl show`.
    fn parse(shown: &str) -> Self {
        let mut service = Self::default();
        for (property, value) in shown.lines().filter_map(|line| line.split_once('=')) {
            match property {
                "ExecStart" => service.words = value.split([' ', '=']).map(Into::into).collect(),
                "Environment" => service.variables = parse_list(value),
                "EnvironmentFiles" => {
                    let file = value.rsplit_once(" (").map_or(value, |(file, _)| file);
                    service.environment_files.push(file.into());
                }
                "WorkingDirectory" => service.working_directory = value.into(),
                _ => {}
            }
        }
        service.working_directory = Path::new("/").join(&service.working_directory);
        service
    }
}

/// Parses assignments that are separated by spaces, such as `A=1 "B=2 3"`.
fn parse_list(text: &str) -> Variables {
    let mut text = text.chars().peekable();
    let mut variables = Vec::new();
    while text.peek().is_some() {
        let word: String = match text.next_if_eq(&'"') {
            Some(quote) => quoted(&mut text, quote),
            None => text.by_ref().take_while(|next| *next != ' ').collect(),
        };
        let assignment = word.split_once('=');
        variables.extend(assignment.map(|(name, value)| (name.into(), value.into())));
    }
    variables
}

/// Parses an `EnvironmentFile`, as systemd.exec(5) describes it.
fn parse_file(text: &str) -> Variables {
    let mut text = text.chars().peekable();
    let mut variables = Vec::new();
    while text.peek().is_some() {
        let name: String =
            std::iter::from_fn(|| text.next_if(|next| !"=\n".contains(*next))).collect();
        let name = name.trim();
        if name.starts_with(['#', ';']) {
            text.find(|next| *next == '\n');
        } else if text.next() == Some('=') {
            variables.push((name.to_owned(), file_value(&mut text)));
        }
    }
    variables
}

/// Reads quoted parts, and then unquoted text up to the end of the line.
fn file_value(text: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    while let Some(next) = text.next_if(|next| " \t\"'".contains(*next)) {
        if !next.is_whitespace() {
            value += &quoted(text, next);
        }
    }
    let mut length = value.len();
    while let Some(next) = text.next().filter(|next| *next != '\n') {
        if next == '\\' {
            value.extend(text.next().filter(|escaped| *escaped != '\n'));
        } else {
            value.push(next);
        }
        if !next.is_ascii_whitespace() {
            length = value.len();
        }
    }
    value.truncate(length);
    value
}

/// Reads up to and including the closing `quote`.
fn quoted(text: &mut Peekable<Chars<'_>>, quote: char) -> String {
    let mut value = String::new();
    while let Some(next) = text.next().filter(|next| *next != quote) {
        let may_escape = quote == '"' && next == '\\';
        match text.next_if(|escaped| may_escape && "\"\\`$\n".contains(*escaped)) {
            Some('\n') => {}
            escaped => value.push(escaped.unwrap_or(next)),
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(variables: &[(String, String)]) -> Vec<String> {
        let joined = |(name, value): &(String, String)| format!("{name}={value}");
        variables.iter().map(joined).collect()
    }

    #[test]
    fn environment_file_is_read_as_systemd_reads_it() {
        let file = "# A=0\n  ; A='\n\nno assignment\n A = one two \r\nB='x\n\\y'\n\
                    C=\"a\\\"\\n \" \nD=a\\\nb\\ \nE=[\"a=\", 'b'] # c\nF=";
        let expected = [
            "A=one two",
            "B=x\n\\y",
            "C=a\"\\n ",
            "D=ab ",
            "E=[\"a=\", 'b'] # c",
            "F=",
        ];
        assert_eq!(joined(&parse_file(file)), expected);
    }

    #[test]
    fn unit_properties_are_parsed() {
        let service = Service::parse(
            "ExecStart={ path=/bin/d ; argv[]=/bin/d --config=/c ; pid=0 }\n\
             Environment=A=1 \"B=2 \\\"3\" C=\n\
             EnvironmentFiles=/a b (ignore_errors=yes)\n\
             EnvironmentFiles=/c (ignore_errors=no)\n\
             WorkingDirectory=\n",
        );
        assert_eq!(joined(&service.variables), ["A=1", "B=2 \"3", "C="]);
        assert_eq!(service.environment_files, ["/a b", "/c"].map(PathBuf::from));
        assert!(service.agrees_on(Path::new("/data")));
        assert!(!service.agrees_on(Path::new("data")));
        let with_flag = Service::parse("ExecStart={ argv[]=/bin/d --data-dir=/other }");
        assert!(with_flag.agrees_on(Path::new("/other")));
        assert!(!with_flag.agrees_on(Path::new("/data")));
    }
}
