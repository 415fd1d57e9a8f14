// The workload for PostgreSQL.

package main

import (
	"database/sql"

	_ "github.com/lib/pq"
)

// insert: each worker has a connection to the primary, and commits one prepared insert of 128 B at a time.
func insert(workers int) {
	database := must(sql.Open("postgres", "postgres://bench@"+addresses[0]+"/postgres?sslmode=disable"))
	must(database.Exec("CREATE TABLE IF NOT EXISTS records (id bigserial PRIMARY KEY, value bytea)"))
	value, statements := random(128), []*sql.Stmt{}
	for range workers {
		connection := must(database.Conn(ctx))
		statements = append(statements, must(connection.PrepareContext(ctx, "INSERT INTO records (value) VALUES ($1)")))
	}
	loop(workers, 0, func(worker, _ int) { must(statements[worker].Exec(value)) })
}
