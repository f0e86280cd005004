//! The expected replies are those of Redis 7.0.

use bytes::Bytes;

use super::{Program, Stop, check_syntax, run};
use crate::reply::Reply;

/// Runs a script whose commands return their arguments, except for `fail` and `abort`.
fn evaluate(source: &str) -> Result<Reply, Stop> {
    let program = Program {
        source: source.as_bytes(),
        sha: "SHA",
        keys: &[Bytes::from_static(b"key")],
        arguments: &[Bytes::from_static(b"7")],
        memory_bytes: 64 << 20,
    };
    let mut commands = |words: &[Bytes]| match &words[0][..] {
        b"abort" => None,
        b"fail" => Some(Reply::error("WRONG it failed")),
        _ => Some(Reply::Array(
            words[1..].iter().cloned().map(Reply::Bulk).collect(),
        )),
    };
    run(&program, &mut commands, Box::new(|| None))
}

/// Checks the values of each expression, as strings that are joined with spaces.
fn assert_values(cases: &[(&str, &str)]) {
    for (expression, expected) in cases {
        let source = format!(
            "local function show(...) local t = {{}} \
             for i = 1, select('#', ...) do t[i] = tostring((select(i, ...))) end \
             return table.concat(t, ' ') end return show({expression})"
        );
        assert_eq!(
            evaluate(&source),
            Ok(Reply::text(*expected)),
            "{expression}"
        );
    }
}

#[test]
fn results_convert_to_replies() {
    let reply =
        evaluate("return {-3.9, true, false, KEYS[1], {ok='A\\nB'}, {err='E'}, {}, nil, 1}");
    let expected = vec![
        Reply::Integer(-3),
        Reply::Integer(1),
        Reply::Null,
        Reply::text("key"),
        Reply::Status("A B".into()),
        Reply::error("E"),
        Reply::Array(Vec::new()),
    ];
    assert_eq!(reply, Ok(Reply::Array(expected)));
    assert_eq!(
        evaluate("redis.setresp(3) return false"),
        Ok(Reply::Boolean(false))
    );
}

#[test]
fn redis_library_matches_redis() {
    assert_values(&[
        (
            "unpack(redis.call('x', ARGV[1] + 1, 0.1, 1e17, 1e-5, 2^53))",
            "8 0.10000000000000001 1e+17 1.0000000000000001e-05 9007199254740992",
        ),
        (
            "(function() local t = {} for i = 1, 7999 do t[i] = 'k' .. i end \
             return #redis.call('x', unpack(t)), #redis.pcall('x', unpack(t)) end)()",
            "7999 7999",
        ),
        (
            "redis.pcall('x', nil).err",
            "ERR Lua redis lib command arguments must be strings or integers",
        ),
        ("redis.pcall('fail').err", "WRONG it failed"),
        ("pcall(redis.call, 'fail')", "false WRONG it failed"),
        (
            "redis.error_reply('a').err, redis.error_reply('-A b').err",
            "ERR a A b",
        ),
        (
            "redis.sha1hex('')",
            "da39a3ee5e6b4b0d3255bfef95601890afd80709",
        ),
        (
            "xpcall(function() error({1}) end, function(e) return e[1] end)",
            "false 1",
        ),
        (
            "coroutine.wrap(function(a) coroutine.yield(a, 2) end)(1)",
            "1 2",
        ),
        ("loadstring('return 1 + 1')()", "2"),
        (
            "(function() math.randomseed(1) return math.random(1000) end)()",
            "42",
        ),
    ]);
}

#[test]
fn errors_name_the_script_and_the_line() {
    for (source, message) in [
        ("\nerror('x')", "ERR user_script:2: x"),
        ("\nerror({err='FOO bar'})", "FOO bar"),
        ("\nerror({})", "ERR unknown error"),
        ("\nreturn redis.call('fail')", "WRONG it failed"),
        (
            "\nx = 1",
            "ERR user_script:2: Attempt to modify a readonly table",
        ),
        (
            "\nreturn x",
            "ERR user_script:2: Script attempted to access nonexistent global variable 'x'",
        ),
        (
            "\nreturn cjson.encode({[100]=1})",
            "ERR user_script:2: Cannot serialise table: excessively sparse array",
        ),
        (
            "\nstring.gsub('a', 'a', function() error('x') end)",
            "ERR user_script:2: x",
        ),
    ] {
        let expected = format!("{message} script: SHA, on @user_script:2.");
        assert_eq!(evaluate(source), Ok(Reply::Error(expected)));
    }
}

#[test]
fn patterns_match_as_in_lua() {
    assert_values(&[
        ("string.find('a.b', '.', 1, true)", "2 2"),
        ("string.find('abc', '', 10)", "4 3"),
        ("string.find('abcabc', 'b(c)()', -3)", "5 6 c 7"),
        ("string.match(' a b ', '^%s*(.-)%s*$')", "a b"),
        ("string.match('k=12', '(%a+)=(%d?%d)')", "k 12"),
        ("string.match('x(a(b))y', '%b()')", "(a(b))"),
        (
            "string.match('a]-b', '[]-]+'), string.match('abc1', '[^a-c]')",
            "]- 1",
        ),
        ("string.match('say \"hi\"', '([\"\\'])(.-)%1')", "\" hi"),
        (
            "string.gsub('THE (quick) fox', '%f[%a]%a+', '<%0>')",
            "<THE> (<quick>) <fox> 3",
        ),
        ("string.gsub('abc', 'x*', '-')", "-a-b-c- 4"),
        ("string.gsub('abc', '%w', {a=1, b=false}, 2)", "1bc 2"),
        ("('aa'):gsub('^a', string.upper)", "Aa 1"),
        (
            "(function() local s = '' for k, v in ('a=1,b=2'):gmatch('(%w)=(%w)') do s = s .. v .. k end return s end)()",
            "1a2b",
        ),
        (
            "pcall(string.find, 'a', '[a')",
            "false malformed pattern (missing ']')",
        ),
    ]);
}

#[test]
fn encodings_match_redis() {
    assert_values(&[
        (
            "cjson.encode({1, 2, nil, {a='/\\1'}, {}, 1e15, 0.1})",
            r#"[1,2,null,{"a":"\/\u0001"},{},1e+15,0.1]"#,
        ),
        (
            r#"unpack(cjson.decode('[1.5, "\\ud83d\\ude00\\n", true]'))"#,
            "1.5 😀\n true",
        ),
        (
            r#"cjson.decode('{"a": {"b": null}}').a.b == cjson.null"#,
            "true",
        ),
        (
            "(pcall(cjson.decode, '[1,]')), (pcall(cjson.decode, '1 2'))",
            "false false",
        ),
        (
            "cmsgpack.pack({1, -200, 'a', {k=0.5}}):byte(1, -1)",
            "148 1 209 255 56 161 97 129 161 107 202 63 0 0 0",
        ),
        (
            "cmsgpack.unpack(cmsgpack.pack(2^40, -2^40, 0.1, true))",
            "1099511627776 -1099511627776 0.1 true",
        ),
        ("cmsgpack.unpack_one(cmsgpack.pack('a', 'b'))", "2 a"),
        (
            "bit.band(0xff, 0x0f, 6), bit.lshift(1, 31), bit.rshift(-1, 28), bit.tohex(255, -4)",
            "6 -2147483648 15 00FF",
        ),
    ]);
}

#[test]
fn scripts_reach_nothing_outside_the_interpreter() {
    let names = "os io debug package require module dofile loadfile print newproxy getfenv setfenv";
    for name in names.split(' ') {
        assert_values(&[(&format!("rawget(_G, '{name}')"), "nil")]);
    }
    assert_values(&[("string.dump, (loadstring('\\27Lua'))", "nil nil")]);
    assert!(check_syntax(b"\x1bLua").is_err());
}

#[test]
fn changes_to_the_environment_end_with_the_run() {
    assert_eq!(
        evaluate("rawset(_G, 'x', 1) string.len = nil"),
        Ok(Reply::Null)
    );
    assert_values(&[("rawget(_G, 'x'), string.len('ab')", "nil 2")]);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
fn limits_cannot_be_caught() {
    let work = [
        ("while true do end", Stop::Instructions),
        ("local s = 'x' while true do s = s .. s end", Stop::Memory),
        ("redis.pcall('abort')", Stop::Aborted),
    ];
    for (work, stop) in work {
        for wrapper in [
            "while true do pcall(f) end",
            "xpcall(f, function() while true do end end)",
            "while true do coroutine.resume(coroutine.create(f)) end",
            "while true do pcall(coroutine.wrap(f)) end",
            "while true do pcall(string.gsub, 'a', 'a', f) end",
        ] {
            let source = format!("local function f() {work} end {wrapper}");
            assert_eq!(evaluate(&source), Err(stop), "{source}");
        }
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
fn library_functions_are_bounded() {
    for (source, stop) in [
        (
            "string.find(string.rep('a', 100), string.rep('.*', 20) .. 'b')",
            Stop::Instructions,
        ),
        ("string.rep('x', 2^30)", Stop::Memory),
        (
            "local s = string.rep('x', 2^20) s:gsub('.', s)",
            Stop::Buffer,
        ),
        (
            "local s = string.rep('x', 2^20) \
             local function f(c) if c == 'a' then return s end string.gsub('ab', '.', f) end f()",
            Stop::Buffer,
        ),
        (
            "string.find('a', string.rep('a?', 1000))",
            Stop::Library("the repeated items of a pattern"),
        ),
        (
            "cmsgpack.unpack(string.rep('\\145', 10^6))",
            Stop::Library("the nesting of MessagePack"),
        ),
        (
            "cjson.decode(string.rep('[', 1000))",
            Stop::Library("the nesting of JSON"),
        ),
        ("local t = {} t[1] = t return t", Stop::Reply),
        (
            "local t = {string.rep('x', 2^20)} for i = 1, 30 do t = {t, t} end return t",
            Stop::Reply,
        ),
    ] {
        assert_eq!(evaluate(source), Err(stop), "{source}");
    }
    assert_values(&[
        ("string.rep('', 2^31 - 1)", ""),
        (
            "pcall(string.find, 'a', string.rep('a?', 1000))",
            "false pattern too complex",
        ),
        ("(pcall(cjson.decode, string.rep('[', 10^6)))", "false"),
        (
            "(pcall(cmsgpack.unpack, string.rep('\\145', 10^6)))",
            "false",
        ),
        ("(loadstring(string.rep(' ', 10^6)))", "nil"),
        (
            "(pcall(table.insert, {}, -2^31, 1)), (pcall(unpack, {}, 0, 2^31 - 1))",
            "false false",
        ),
    ]);
}

#[test]
fn recursion_fails_before_the_threads_stack_is_full() {
    assert_values(&[
        (
            "(function() local function f() string.gsub('a', 'a', f) end return (pcall(f)) end)()",
            "false",
        ),
        (
            "(function() local function f() return 1 + f() end return (pcall(f)) end)()",
            "false",
        ),
    ]);
}
