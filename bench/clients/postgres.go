// The workloads for PostgreSQL.

package main

import (
	"database/sql"
	"fmt"
	"log"

	_ "github.com/lib/pq"
)

// insert: each worker has a connection to the primary, and commits one prepared insert of 128 B at a time.
func insert(workers int) {
	database := openDatabase()
	must(database.Exec("CREATE TABLE IF NOT EXISTS records (id bigserial PRIMARY KEY, value bytea)"))
	value, statements := random(128), []*sql.Stmt{}
	for range workers {
		connection := must(database.Conn(ctx))
		statements = append(statements, must(connection.PrepareContext(ctx, "INSERT INTO records (value) VALUES ($1)")))
	}
	loop(workers, 0, func(worker, _ int) { must(statements[worker].Exec(value)) })
}

// rowOrders is like keyOrders. An order is one prepared statement, so it takes one round trip with its commit.
func rowOrders() (clients []orderFunc) {
	const reset = "INSERT INTO stock VALUES ($1, 0, '') ON CONFLICT (key) DO UPDATE SET version = 0"
	const order = `WITH sold AS (UPDATE stock SET version = version + 1, value = $3 WHERE key = $1 AND version = $2 RETURNING key)
		INSERT INTO outbox (aggregatetype, aggregateid, payload) SELECT 'orders', key, $4 FROM sold`

	database, value := openDatabase(), random(128)
	for worker := range clientCount() {
		key, version := fmt.Sprint("stock-", worker), 0
		must(database.Exec(reset, key))
		statement := must(must(database.Conn(ctx)).PrepareContext(ctx, order))

		clients = append(clients, func(event string) {
			if must(must(statement.Exec(key, version, value, event)).RowsAffected()) != 1 {
				log.Fatal("a condition failed")
			}
			version++
		})
	}
	return clients
}

func openDatabase() *sql.DB {
	return must(sql.Open("postgres", "postgres://bench@"+addresses[0]+"/postgres?sslmode=disable"))
}
