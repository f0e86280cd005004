//! Queries of both forms under `batch_size: 1`.

use holdfast_upstream::FetchFailed;

use super::{Database, text};

#[tokio::test]
#[ignore = "needs postgres"]
async fn batch_size_one_accepts_array_and_scalar_queries() -> anyhow::Result<()> {
    let database = Database::with(
        "CREATE TABLE users (id int, name text, born date);
         INSERT INTO users VALUES (1, 'ann', '1999-12-31')",
    )
    .await?;
    for (query, present, absent) in [
        ("id AS key, name FROM users WHERE id = ANY($1)", "1", "2"),
        ("name FROM users WHERE id = $1", "1", "2"),
        ("name FROM users WHERE name = $1", "ann", "bob"),
        (
            "name FROM users WHERE born = $1",
            "1999-12-31",
            "2000-01-01",
        ),
    ] {
        let postgres = format!("query: \"SELECT {query}\", result: value");
        let source = database.source(&postgres, ", batch_size: 1")?;
        assert_eq!(text(&source, present).await?.0, "ann", "{query}");
        assert_eq!(text(&source, absent).await, Err(FetchFailed::NOT_FOUND));
    }
    Ok(())
}
