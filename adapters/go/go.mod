module coracle.dev/adapter

go 1.22
