module chat-go

go 1.24
